-- The first waljet serve then leaves all earlier rows of the outbox unpublished.

DROP TABLE IF EXISTS waljet.outbox_mark;
