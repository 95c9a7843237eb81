CREATE TABLE order_total (id text PRIMARY KEY, total int NOT NULL);
