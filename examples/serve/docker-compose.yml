services:
  worker:
    build:
      context: .
      additional_contexts:
        sources: ${CLONE:?}
    init: true
    restart: unless-stopped
    # A handler without a transaction has five minutes, and a call that is killed runs again.
    stop_grace_period: 315s
    environment:
      DATABASE_URL: ${DATABASE_URL:?}
      WALJET_DELIVER__MASTER_KEY: ${WEBHOOKS_KEY:?}
      WALJET_ADMIN__LISTEN: 0.0.0.0:9464
    ports:
      - "127.0.0.1:9464:9464"
