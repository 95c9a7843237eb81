"""What is asked of Postgres' catalogs, and the SQL that is run or recommended."""
