-- What has changed, for `GET /changes/stream` (docs/decisions/0057-changes-are-numbered-after-their-commit.md).

CREATE TABLE change_feed (
    singleton   boolean PRIMARY KEY DEFAULT true CHECK (singleton),
    until       timestamptz NOT NULL DEFAULT '-infinity',   -- changes are noted so long
    oldest      bigint NOT NULL DEFAULT 0,                  -- after this position none is missing
    latest      bigint NOT NULL DEFAULT 0
);
INSERT INTO change_feed DEFAULT VALUES;

CREATE TABLE changes (
    id          bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    position    bigint UNIQUE,
    at          timestamptz NOT NULL DEFAULT now(),
    kind        text NOT NULL,
    action      text NOT NULL,
    key         text NOT NULL,
    tenant_name text,
    state       text,
    -- Who may know of it when it is gone.
    deployment_row_id bigint,
    visibility  text,
    created_by  integer
);

CREATE FUNCTION note_changes() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF (SELECT until > now() FROM change_feed WHERE singleton) THEN
        EXECUTE format('INSERT INTO changes (kind, action, key, tenant_name, state, deployment_row_id, visibility, created_by)
            SELECT $1, $2, %s FROM changed', TG_ARGV[1]) USING TG_TABLE_NAME, TG_ARGV[0];
    END IF;
    RETURN NULL;
END $$;

DO $$
DECLARE
    statement text;
BEGIN
    FOR statement IN
        SELECT format('CREATE TRIGGER %I AFTER %s ON %I REFERENCING %s TABLE AS changed FOR EACH STATEMENT EXECUTE FUNCTION note_changes(%1$L, %5$L)',
            action, verb, kind, side, cells)
        FROM (VALUES
            ('deployments', 3, 'id, tenant_name, NULL, NULL, visibility, created_by'),
            ('executions', 3, 'id, tenant_name, status, deployment_row_id, NULL, NULL'),
            ('node_instances', 3, 'id, tenant_name, state, deployment_row_id, NULL, NULL'),
            ('operations', 2, 'id, NULL, state, NULL, NULL, NULL'),
            ('events', 1, 'storage_id, NULL, NULL, NULL, NULL, NULL')) kinds (kind, actions, cells)
        JOIN (VALUES (1, 'created', 'INSERT', 'NEW'), (2, 'updated', 'UPDATE', 'NEW'), (3, 'deleted', 'DELETE', 'OLD')) a (number, action, verb, side) ON number <= actions
    LOOP
        EXECUTE statement;
    END LOOP;
END $$;

-- Numbers what has been committed, and has changes noted and kept for a quarter of an hour more. It writes nothing when there is nothing to do.
CREATE FUNCTION follow_changes() RETURNS change_feed LANGUAGE plpgsql AS $$
DECLARE
    feed change_feed;
    numbered bigint;
BEGIN
    SELECT * INTO feed FROM change_feed;
    IF feed.until > now() + interval '16 min' AND NOT EXISTS (SELECT FROM changes WHERE position IS NULL) THEN
        RETURN feed;
    END IF;
    SELECT * INTO feed FROM change_feed FOR UPDATE;
    IF feed.until < now() + interval '1 min' THEN
        DELETE FROM changes;
        feed.latest = feed.latest + 1;
        feed.oldest = feed.latest;
    END IF;
    IF feed.until <= now() + interval '16 min' THEN
        feed.until = now() + interval '17 min';
        feed.oldest = greatest(feed.oldest, (SELECT max(position) FROM changes WHERE at < now() - interval '16 min'));
        DELETE FROM changes WHERE position <= feed.oldest;
    END IF;
    UPDATE changes c SET position = feed.latest + n.number
        FROM (SELECT id, row_number() OVER (ORDER BY id) AS number FROM changes WHERE position IS NULL) n WHERE n.id = c.id;
    GET DIAGNOSTICS numbered = ROW_COUNT;
    UPDATE change_feed SET until = feed.until, oldest = feed.oldest, latest = feed.latest + numbered RETURNING * INTO feed;
    RETURN feed;
END $$;
