-- The request sets `never`, `if_labelled` or `waived`, and null counts as `if_labelled`. That state can become `waiting`,
-- and then `approved` or `rejected`.
ALTER TABLE execution_admissions
    ADD COLUMN approval text,
    -- The user who has last resumed the execution, and so takes the place of its creator as the requester.
    ADD COLUMN resumed_by integer REFERENCES users (id) ON DELETE SET NULL,
    ADD COLUMN decided_by text,
    ADD COLUMN decided_at timestamptz,
    ADD COLUMN decision_comment text;
CREATE INDEX execution_admissions_resumed_by ON execution_admissions (resumed_by) WHERE resumed_by IS NOT NULL;

ALTER TABLE deployment_updates
    -- The options of a preview, with which it is applied.
    ADD COLUMN request jsonb,
    -- Digests of everything that the plan depends on.
    ADD COLUMN fingerprint jsonb,
    -- What the update does to instances.
    ADD COLUMN effect jsonb,
    -- The preview that this update applies.
    ADD COLUMN preview_id text;
