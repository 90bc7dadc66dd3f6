# The package waljet is in no registry, so this stage builds it from its sources.
FROM docker.io/library/node:26-slim AS package
WORKDIR /library
# hadolint ignore=DL3022
COPY --from=library package.json package-lock.json tsconfig.json tsconfig.cjs.json ./
# hadolint ignore=DL3022
COPY --from=library src src
# The script `prepare` needs the licences of the whole repository, and some versions of npm run it in any case.
RUN npm pkg delete scripts.prepare && npm ci --ignore-scripts && npm run build && mv "$(npm pack --silent)" waljet.tgz

FROM docker.io/library/node:26-slim
WORKDIR /app
COPY --from=package /library/waljet.tgz .
COPY package.json tsconfig.json shipping.ts ./
RUN npm install ./waljet.tgz && npx tsc
USER 65532:65532
