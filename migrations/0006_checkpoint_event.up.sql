-- The last event that the stream acknowledged, with its sequence. A stream that lost its latest messages in a power failure may
-- have used their sequences again; this column detects that. A relay works with and without the column.

ALTER TABLE waljet.checkpoint ADD COLUMN IF NOT EXISTS stream_event text;

COMMENT ON COLUMN waljet.checkpoint.stream_event IS 'The last event that the stream acknowledged: its sequence and its position.';
