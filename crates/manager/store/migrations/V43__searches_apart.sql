-- Trigrams also serve `=`, at many times the cost of a B-tree, and PostgreSQL chose them for the rows of an operation.
-- An expression that searches alone use keeps them to searches.
DO $$
DECLARE
    old record;
BEGIN
    FOR old IN SELECT indexname, indexdef FROM pg_indexes WHERE schemaname = current_schema AND indexdef LIKE '%gin\_trgm\_ops%' LOOP
        EXECUTE format('DROP INDEX %I', old.indexname);
        EXECUTE regexp_replace(old.indexdef, '(\w+) ([\w.]*gin_trgm_ops)', '(\1 || '''') \2', 'g');
    END LOOP;
END $$;
