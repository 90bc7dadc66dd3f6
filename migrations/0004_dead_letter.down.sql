-- Drops the dead letters with all their events. Open dead letters are lost.

DROP TABLE waljet.dead_letter_relay;
DROP TABLE waljet.dead_letter_payload;
DROP TABLE waljet.dead_letter;
