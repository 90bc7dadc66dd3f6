-- A superuser runs this once in the database `orders`. `waljet init` adds the outbox and all other privileges.

CREATE ROLE waljet LOGIN REPLICATION PASSWORD 'waljet';
CREATE ROLE orders LOGIN PASSWORD 'orders';
REVOKE ALL ON DATABASE orders FROM PUBLIC;

CREATE TABLE orders (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), total integer NOT NULL, is_paid boolean NOT NULL DEFAULT false);
CREATE TABLE invoice (n bigint GENERATED ALWAYS AS IDENTITY, event_id uuid NOT NULL, order_id text NOT NULL, total integer NOT NULL);
CREATE TABLE tracking (n bigint GENERATED ALWAYS AS IDENTITY, event_id uuid NOT NULL, order_id text NOT NULL, step text NOT NULL);

GRANT SELECT, INSERT, UPDATE ON orders, invoice, tracking TO orders;
