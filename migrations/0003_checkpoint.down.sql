-- Drops the stored checkpoint. The next start cannot detect whether the slot was moved meanwhile.

DROP TABLE waljet.checkpoint;
