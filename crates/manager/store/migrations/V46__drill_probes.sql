-- The probe writes of a failover drill. The drill reads them back after each fault, and deletes them at its end.
CREATE TABLE drill_probes (
    run     uuid NOT NULL,
    number  bigint NOT NULL,
    PRIMARY KEY (run, number)
);
