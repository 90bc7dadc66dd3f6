-- Stop the relay first. The triggers on the outbox tables are dropped with their function.

DROP FUNCTION IF EXISTS waljet.correct_xid() CASCADE;
DROP FUNCTION IF EXISTS waljet.correct_sequence(), waljet.draw_again(bigint, regclass) CASCADE;
DROP TABLE IF EXISTS waljet.round;
ALTER TABLE IF EXISTS waljet.checkpoint
    DROP COLUMN IF EXISTS owner,
    DROP COLUMN IF EXISTS owner_pid,
    DROP COLUMN IF EXISTS owner_epoch,
    DROP COLUMN IF EXISTS tables,
    DROP COLUMN IF EXISTS renewed_at;
