CREATE TABLE balance (account text PRIMARY KEY, cents bigint NOT NULL);
