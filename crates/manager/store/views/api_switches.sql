CREATE OR REPLACE VIEW api_switches AS SELECT s.*, to_jsonb(s) AS object FROM switches s;
