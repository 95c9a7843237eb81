CREATE TABLE issued_invoice (number bigint GENERATED ALWAYS AS IDENTITY, order_id text, total int NOT NULL);
