//! Finds the differences between two PostgreSQL catalogs that could break the older release.
//!
//! The comparison accepts only the changes that it knows to be safe.

use std::collections::{BTreeMap, BTreeSet};

/// One line of the output of `describe.sql`.
struct Object<'a> {
    /// The table, view or function to which the object belongs.
    owner: &'a str,
    kind: &'a str,
    name: &'a str,
    definition: &'a str,
}

/// The objects of a schema, by their owner.
struct Catalog<'a>(BTreeMap<&'a str, Vec<Object<'a>>>);

impl<'a> Catalog<'a> {
    fn parse(text: &'a str) -> Self {
        let parse_line = |line: &'a str| {
            let fields: Vec<&str> = line.splitn(4, " | ").collect();
            let [owner, kind, name, definition] = fields.try_into().unwrap();
            Object {
                owner,
                kind,
                name,
                definition,
            }
        };
        let mut by_owner: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for object in text.lines().map(parse_line) {
            by_owner.entry(object.owner).or_default().push(object);
        }
        Self(by_owner)
    }

    fn objects_of(&self, owner: &str) -> impl Iterator<Item = &Object<'a>> {
        self.0.get(owner).into_iter().flatten()
    }

    fn has_owner(&self, owner: &str) -> bool {
        self.0.contains_key(owner)
    }

    fn definition(&self, owner: &str, kind: &str, name: &str) -> Option<&'a str> {
        let found = self
            .objects_of(owner)
            .find(|object| object.kind == kind && object.name == name);
        found.map(|object| object.definition)
    }

    fn columns(&self, table: &str) -> Vec<&'a str> {
        let columns = self.objects_of(table).filter(|object| object.kind == "column");
        columns.map(|column| column.name).collect()
    }
}

/// A change that the released version may not be able to work with.
#[derive(Debug)]
pub(super) struct Incompatibility {
    /// The owner, kind and name of the object, such as `sites column latitude`.
    pub(super) object: String,
    pub(super) reason: &'static str,
}

/// Compares two catalogs. `whole_rows` lists the relations that the released version reads with `*`.
pub(super) fn incompatibilities(released: &str, whole_rows: &str, current: &str) -> Vec<Incompatibility> {
    let comparison = Comparison {
        read_as_whole_rows: whole_rows.lines().filter_map(|line| line.split(" | ").next()).collect(),
        released: Catalog::parse(released),
        current: Catalog::parse(current),
    };
    let mut found = Vec::new();
    let mut report = |object: &Object<'_>, result| {
        if let Err(reason) = result {
            let object = format!("{} {} {}", object.owner, object.kind, object.name);
            found.push(Incompatibility { object, reason });
        }
    };
    for object in comparison.released.0.values().flatten() {
        report(object, comparison.check_released(object));
    }
    for object in comparison.current.0.values().flatten() {
        if comparison
            .released
            .definition(object.owner, object.kind, object.name)
            .is_none()
        {
            report(object, comparison.check_added(object));
        }
    }
    found
}

struct Comparison<'a> {
    read_as_whole_rows: BTreeSet<&'a str>,
    released: Catalog<'a>,
    current: Catalog<'a>,
}

impl Comparison<'_> {
    fn check_released(&self, object: &Object<'_>) -> Result<(), &'static str> {
        let Object { owner, kind, name, .. } = *object;
        let definition = self
            .current
            .definition(owner, kind, name)
            .ok_or("it was removed or renamed")?;
        // The query of a view may change, because its columns are compared separately.
        if definition != object.definition && kind != "view" {
            return Err("its definition has changed");
        }
        if kind == "table" && !self.current.columns(owner).starts_with(&self.released.columns(owner)) {
            return Err("its columns have moved, and some inserts list values by position");
        }
        Ok(())
    }

    fn check_added(&self, object: &Object<'_>) -> Result<(), &'static str> {
        if let Some(key) = object.definition.strip_prefix("FOREIGN KEY (") {
            return self.check_foreign_key(object.owner, key);
        }
        if !self.released.has_owner(object.owner) {
            return Ok(());
        }
        match object.kind {
            // A default would follow these words.
            "column" if object.definition.ends_with(" NOT NULL") => Err("the released version inserts no value for it"),
            "column" if self.read_as_whole_rows.contains(object.owner) => {
                Err("it changes the result of a `*` in the released version; its whole_rows.txt names the files")
            }
            "column" => Ok(()),
            "index" if !object.definition.starts_with("UNIQUE") => Ok(()),
            "function" => Err("an overload can make the calls of the released version ambiguous"),
            _ => Err("it can reject the writes of the released version"),
        }
    }

    /// Checks a key of the form `COLUMNS) REFERENCES TABLE(COLUMNS) ACTIONS`.
    fn check_foreign_key(&self, table: &str, key: &str) -> Result<(), &'static str> {
        let (columns, rest) = key.split_once(") REFERENCES ").unwrap();
        let (parent, rest) = rest.split_once('(').unwrap();
        let (parent_columns, actions) = rest.split_once(')').unwrap();
        let columns: Vec<&str> = columns.split(", ").map(|name| name.trim_matches('"')).collect();
        let has = |column: &str, words: &str| {
            self.current
                .definition(table, "column", column)
                .unwrap()
                .contains(words)
        };

        // PostgreSQL does not check a key that contains a null.
        let stays_null = |column: &&str| {
            let is_new = !self.released.columns(table).contains(column);
            is_new && !has(column, " DEFAULT") && !has(column, " GENERATED") && !actions.contains("MATCH FULL")
        };
        if self.released.has_owner(table) && !columns.iter().any(stays_null) {
            return Err("it can reject the writes of the released version");
        }

        // The parent may be a new table, which a deletion reaches through a cascade.
        let is_nullable = !columns.iter().any(|column| has(column, " NOT NULL"));
        let is_cleared = is_nullable && actions.contains("ON DELETE SET NULL");
        if !is_cleared && !actions.contains("ON DELETE CASCADE") {
            return Err("it can block the deletions of the released version");
        }

        // Generated IDs never change, but some objects can be renamed.
        let is_generated_id = |column: &str| {
            let definition = self
                .current
                .definition(parent, "column", column.trim_matches('"'))
                .unwrap();
            definition.starts_with("uuid") || definition.contains(" GENERATED") || definition.contains("nextval(")
        };
        if !parent_columns.split(", ").all(is_generated_id) && !actions.contains("ON UPDATE CASCADE") {
            return Err("it can block the updates of the released version");
        }
        Ok(())
    }
}
