//! What docs/permissions.md says, as its readers see it.

use std::collections::BTreeMap;

use conclave_chaos_tests::package_dir;

/// A line of a table: what stands below each heading.
type Line = BTreeMap<String, String>;

/// Whom a thing's visibility tells apart, by the words of the page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Beholder {
    Owner,
    Manager,
    Member,
    Foreigner,
}

/// What somebody does with a thing. Whoever changes it sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Sight {
    Nothing,
    Sees,
    Changes,
}

pub struct Route {
    pub method: String,
    pub path: String,
    line: Line,
}

pub struct Page {
    pub routes: Vec<Route>,
    sights: Vec<Line>,
}

/// The table whose first heading is this.
fn table(text: &str, first: &str) -> Vec<Line> {
    let cells = |line: &str| -> Vec<String> {
        let inner = line.trim().trim_start_matches('|').trim_end_matches('|');
        inner.split('|').map(|cell| cell.trim().replace('`', "")).collect()
    };
    let mut lines = text
        .lines()
        .skip_while(|line| cells(line)[0] != first || !line.starts_with('|'));
    let headings = cells(lines.next().expect("the page has the table"));
    let rows = lines.skip(1).take_while(|line| line.starts_with('|'));
    rows.map(|row| headings.iter().cloned().zip(cells(row)).collect())
        .collect()
}

impl Page {
    pub fn read() -> Self {
        let text = std::fs::read_to_string(package_dir().join("../docs/permissions.md")).expect("the page is there");
        let route = |line: Line| {
            let (method, path) = line["Route"].split_once(' ').expect("a method and a path");
            Route {
                method: method.to_owned(),
                path: path.to_owned(),
                line,
            }
        };
        Self {
            routes: table(&text, "Route").into_iter().map(route).collect(),
            sights: table(&text, "Visibility").into_iter().collect(),
        }
    }

    /// What somebody does with a thing of this visibility; with the doings of one if `is_doing`.
    pub fn sight(&self, visibility: &str, is_doing: bool, beholder: Beholder) -> Sight {
        let name = match (visibility, is_doing) {
            ("global", true) => "global, its executions",
            _ => visibility,
        };
        let line = self.sights.iter().find(|line| line["Visibility"] == name);
        let column = match beholder {
            Beholder::Owner => "Owner",
            Beholder::Manager => "sys_admin or the tenant's manager",
            Beholder::Member => "Other roles in the tenant",
            Beholder::Foreigner => "Other tenants",
        };
        match line.expect("the page names each visibility")[column].as_str() {
            "read, write" => Sight::Changes,
            "read" => Sight::Sees,
            _ => Sight::Nothing,
        }
    }
}

impl Route {
    /// Whether somebody may who has this role in the tenant of the request, or none.
    pub fn admits(&self, role: Option<&str>) -> bool {
        !self.line[role.unwrap_or("No role")].is_empty()
    }

    pub fn is_open(&self) -> bool {
        self.line["Permission"] == "none"
    }
}
