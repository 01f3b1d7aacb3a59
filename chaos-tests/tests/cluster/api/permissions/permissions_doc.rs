//! Parses the tables in docs/security/permissions.md.

use std::collections::BTreeMap;

use conclave_chaos_tests::package_dir;

/// A table row, keyed by column heading.
type TableRow = BTreeMap<String, String>;

/// A user's relation to a resource, as the columns of the visibility table distinguish it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UserRelation {
    Owner,
    Manager,
    Member,
    OtherTenant,
}

/// A user's access to a resource. Write access includes read access.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AccessLevel {
    NoAccess,
    Read,
    Write,
}

pub struct Route {
    pub method: String,
    pub path: String,
    row: TableRow,
}

pub struct PermissionsDoc {
    pub routes: Vec<Route>,
    visibility_rows: Vec<TableRow>,
}

/// Parses the table whose first column heading is `first`.
fn parse_table(text: &str, first: &str) -> Vec<TableRow> {
    let cells = |line: &str| -> Vec<String> {
        let inner = line.trim().trim_start_matches('|').trim_end_matches('|');
        inner.split('|').map(|cell| cell.trim().replace('`', "")).collect()
    };
    let mut lines = text
        .lines()
        .skip_while(|line| cells(line)[0] != first || !line.starts_with('|'));
    let headings = cells(
        lines
            .next()
            .expect("docs/security/permissions.md must contain the table"),
    );
    let rows = lines.skip(1).take_while(|line| line.starts_with('|'));
    rows.map(|row| headings.iter().cloned().zip(cells(row)).collect())
        .collect()
}

impl PermissionsDoc {
    pub fn read() -> Self {
        let text = std::fs::read_to_string(package_dir().join("../docs/security/permissions.md"))
            .expect("docs/security/permissions.md must be readable");
        let route = |line: TableRow| {
            let (method, path) = line["Route"].split_once(' ').expect("a method and a path");
            Route {
                method: method.to_owned(),
                path: path.to_owned(),
                row: line,
            }
        };
        Self {
            routes: parse_table(&text, "Route").into_iter().map(route).collect(),
            visibility_rows: parse_table(&text, "Visibility").into_iter().collect(),
        }
    }

    /// Returns a user's access to a resource with this visibility, or to its executions if `is_execution_data` is set.
    pub fn access_level(&self, visibility: &str, is_execution_data: bool, relation: UserRelation) -> AccessLevel {
        let name = match (visibility, is_execution_data) {
            ("global", true) => "global, its executions",
            _ => visibility,
        };
        let line = self.visibility_rows.iter().find(|line| line["Visibility"] == name);
        let column = match relation {
            UserRelation::Owner => "Owner",
            UserRelation::Manager => "sys_admin or the tenant's manager",
            UserRelation::Member => "Other roles in the tenant",
            UserRelation::OtherTenant => "Other tenants",
        };
        match line.expect("docs/security/permissions.md must list each visibility")[column].as_str() {
            "read, write" => AccessLevel::Write,
            "read" => AccessLevel::Read,
            _ => AccessLevel::NoAccess,
        }
    }
}

impl Route {
    /// Returns whether the route allows a user who has this role, or no role, in the request's tenant.
    pub fn allows(&self, role: Option<&str>) -> bool {
        !self.row[role.unwrap_or("No role")].is_empty()
    }

    pub fn is_public(&self) -> bool {
        self.row["Permission"] == "none"
    }
}
