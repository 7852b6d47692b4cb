-- The tables as the first release makes them. A later one adds a file, and changes none.
CREATE TABLE sink (
    only_row boolean PRIMARY KEY DEFAULT true CHECK (only_row),
    version integer NOT NULL,
    cluster text NOT NULL,
    position jsonb NOT NULL
);

CREATE TABLE usage (
    id text PRIMARY KEY,
    window_start timestamptz NOT NULL,
    window_end timestamptz NOT NULL,
    region text NOT NULL,
    tenant text NOT NULL,
    tenant_id bigint NOT NULL,
    organisation text,
    organisation_id bigint,
    labels jsonb NOT NULL,
    meter text NOT NULL,
    unit text NOT NULL,
    quantity numeric NOT NULL
);
CREATE INDEX ON usage (organisation, window_start);

CREATE TABLE adjustments (
    id text PRIMARY KEY,
    window_start timestamptz NOT NULL,
    region text NOT NULL,
    tenant text NOT NULL,
    tenant_id bigint NOT NULL,
    organisation text,
    organisation_id bigint,
    labels jsonb NOT NULL,
    meter text NOT NULL,
    unit text NOT NULL,
    quantity numeric NOT NULL,
    reason text NOT NULL
);

CREATE TABLE invoices (
    number text PRIMARY KEY,
    kind text NOT NULL,
    organisation text NOT NULL,
    organisation_id bigint NOT NULL,
    display_name text NOT NULL,
    month text NOT NULL,
    currency text NOT NULL,
    total numeric NOT NULL,
    rate_card text NOT NULL,
    rate_card_version bigint NOT NULL,
    sealed_at timestamptz NOT NULL,
    early boolean NOT NULL,
    corrects text,
    reason text,
    digest text NOT NULL,
    tenants jsonb NOT NULL
);

CREATE TABLE invoice_lines (
    invoice text REFERENCES invoices,
    number bigint,
    kind text NOT NULL,
    description text NOT NULL,
    meter text,
    region text,
    first_day date,
    last_day date,
    quantity numeric,
    unit text,
    counted numeric,
    amount numeric NOT NULL,
    shares jsonb NOT NULL,
    PRIMARY KEY (invoice, number)
);
