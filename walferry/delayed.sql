DO $$
DECLARE filled_by_outbox name;
BEGIN
IF EXISTS (
    SELECT FROM pg_catalog.pg_attribute
    WHERE attrelid = pg_catalog.to_regclass($name${table}$name$) AND attname = 'due_name'
) THEN RETURN; END IF;
CREATE TABLE {table} (
    LIKE {outbox} INCLUDING DEFAULTS INCLUDING CONSTRAINTS,
    due_at    timestamptz NOT NULL,
    due_name  text        PRIMARY KEY DEFAULT pg_catalog.gen_random_uuid(),
    due_seq   bigint      GENERATED ALWAYS AS IDENTITY,
    due_error text
);
FOR filled_by_outbox IN
    SELECT attname FROM pg_catalog.pg_attribute
    LEFT JOIN pg_catalog.pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
    WHERE attrelid = pg_catalog.to_regclass($name${outbox}$name$) AND NOT attisdropped AND (
        attname = $name${age_column}$name$ OR attname IN ('txid', 'seq') AND atthasdef
        OR attidentity <> '' OR attgenerated <> ''
        OR pg_catalog.starts_with(pg_catalog.pg_get_expr(adbin, adrelid), 'nextval(')
    )
LOOP
    EXECUTE $name$ALTER TABLE {table} DROP $name$ || pg_catalog.quote_ident(filled_by_outbox);
END LOOP;
CREATE INDEX ON {table} (due_at, due_seq) WHERE due_error IS NULL;
CREATE INDEX ON {table} (due_seq) WHERE due_error IS NOT NULL;
IF EXISTS (
    SELECT FROM pg_catalog.pg_attribute
    WHERE attrelid = pg_catalog.to_regclass($name${table}$name$) AND attname = 'headers'
        AND pg_catalog.format_type(atttypid, NULL) IN ('json', 'jsonb')
) THEN
    CREATE INDEX ON {table} {result_index};
END IF;
END $$;
