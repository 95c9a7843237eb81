CREATE TABLE webhook (tenant text PRIMARY KEY, url text NOT NULL);
