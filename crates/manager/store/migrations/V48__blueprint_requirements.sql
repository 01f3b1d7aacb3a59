-- Lists show a blueprint's requirements, and must not read its plan for that.
ALTER TABLE blueprints ADD requirements jsonb;

CREATE FUNCTION copy_requirements() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    NEW.requirements := NEW.plan -> 'requirements';
    RETURN NEW;
END $$;
CREATE TRIGGER copy_requirements BEFORE INSERT OR UPDATE OF plan ON blueprints FOR EACH ROW EXECUTE FUNCTION copy_requirements();

UPDATE blueprints SET requirements = plan -> 'requirements';
