-- Each request's transaction inserts one row, so that a manager that lost its connection can find out whether the
-- transaction has committed.
CREATE TABLE requests.commit_markers (
    id              uuid PRIMARY KEY,
    number          bigint GENERATED ALWAYS AS IDENTITY,
    is_committed    boolean NOT NULL
);
