CREATE TABLE orders (
    id text PRIMARY KEY,
    status text NOT NULL,
    version integer NOT NULL DEFAULT 1
);

CREATE TABLE outbox (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    -- Not the ID, which a restored or second database would use again.
    idempotency_key uuid NOT NULL DEFAULT gen_random_uuid(),
    key text NOT NULL,
    value text NOT NULL,
    sent_at timestamptz
);

CREATE INDEX outbox_unsent ON outbox (id) WHERE sent_at IS NULL;
CREATE INDEX outbox_unsent_by_key ON outbox (key, id) WHERE sent_at IS NULL;
