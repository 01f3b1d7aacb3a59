SELECT s.*, to_jsonb(s) AS object FROM switches s
