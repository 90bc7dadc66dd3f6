-- A superuser runs this once in the database `shipping`. `waljet init` adds the outbox and all other privileges.

CREATE ROLE waljet LOGIN REPLICATION PASSWORD 'waljet';
CREATE ROLE shipping LOGIN PASSWORD 'shipping';
REVOKE ALL ON DATABASE shipping FROM PUBLIC;

CREATE TABLE packing (n bigint GENERATED ALWAYS AS IDENTITY, event_id uuid NOT NULL, order_id text NOT NULL, step text NOT NULL);
CREATE TABLE label (n bigint GENERATED ALWAYS AS IDENTITY, event_id uuid NOT NULL, order_id text NOT NULL);

GRANT SELECT, INSERT ON packing, label TO shipping;
