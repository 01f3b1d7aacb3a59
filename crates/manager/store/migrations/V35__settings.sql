-- What administrators have set for the whole cluster, in place of what the nodes' files say.
CREATE TABLE settings (
    scope       text NOT NULL,
    name        text NOT NULL,
    value       jsonb NOT NULL,
    updated_at  timestamptz NOT NULL DEFAULT now(),
    updated_by  text NOT NULL,
    PRIMARY KEY (scope, name)
);

-- Where a role holds a permission otherwise than it does as the program comes.
CREATE TABLE permission_changes (
    role        text NOT NULL,
    permission  text NOT NULL,
    is_held     boolean NOT NULL,
    PRIMARY KEY (role, permission)
);
