-- Afterwards, only sequence numbers can show that a stream has lost its latest messages.

ALTER TABLE waljet.checkpoint DROP COLUMN stream_event;
