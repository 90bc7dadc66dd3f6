CREATE TABLE orders (id int PRIMARY KEY, version int DEFAULT 0, is_disputed boolean DEFAULT false);
INSERT INTO orders SELECT generate_series(0, 9);
CREATE TABLE cart (id int GENERATED ALWAYS AS IDENTITY);
ALTER TABLE effect ADD event_id uuid;
GRANT SELECT, INSERT ON orders, effect TO PUBLIC;

-- The update locks the order, as polling requires.
CREATE PROCEDURE change_order(order_id int) LANGUAGE plpgsql AS $$
BEGIN
    WITH changed AS (UPDATE orders SET version = version + 1 WHERE id = order_id RETURNING id, version),
    new AS (INSERT INTO placed (aggregate, version) TABLE changed RETURNING aggregate, version)
    INSERT INTO outbox (aggregate_type, aggregate_id, event_type, tenant_id, payload)
    SELECT 'order', aggregate, 'changed', aggregate % 5, to_jsonb(new) FROM new;
END
$$;

CREATE PROCEDURE abandon_cart() LANGUAGE plpgsql AS $$
DECLARE
    cart_id text;
BEGIN
    INSERT INTO cart DEFAULT VALUES RETURNING id INTO cart_id;
    PERFORM waljet.schedule('cart.abandoned', cart_id, now() + interval '1 s');
END
$$;
