//! Keeps the connections from operations to the managers away from HTTP proxies.

use std::collections::BTreeMap;

const PROXY_VARIABLES: [&str; 3] = ["http_proxy", "https_proxy", "all_proxy"];
/// Programs differ in which spelling they read.
const EXCEPTION_VARIABLES: [&str; 2] = ["no_proxy", "NO_PROXY"];

/// If a proxy is set, gives both spellings of `no_proxy` the same exceptions, and adds the managers and this machine.
pub(crate) fn bypass_proxy(variables: &mut BTreeMap<String, String>, managers: &[String]) {
    if !variables
        .keys()
        .any(|name| PROXY_VARIABLES.contains(&name.to_lowercase().as_str()))
    {
        return;
    }
    let configured = EXCEPTION_VARIABLES.iter().filter_map(|name| variables.get(*name));
    let mut hosts: Vec<&str> = configured
        .flat_map(|list| list.split(','))
        .map(str::trim)
        .filter(|host| !host.is_empty())
        .collect();
    hosts.extend(managers.iter().map(String::as_str).chain(["localhost", "127.0.0.1"]));
    hosts.sort_unstable();
    hosts.dedup();
    // The wildcard only works as the whole value.
    let list = if hosts.contains(&"*") {
        "*".to_owned()
    } else {
        hosts.join(",")
    };
    variables.extend(EXCEPTION_VARIABLES.map(|name| (name.to_owned(), list.clone())));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn managers_join_the_exceptions_in_both_spellings() {
        let exceptions = |pairs: &[(&str, &str)]| {
            let mut variables = pairs
                .iter()
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                .collect();
            bypass_proxy(&mut variables, &["node1.test".into()]);
            assert_eq!(variables.get("no_proxy"), variables.get("NO_PROXY"));
            variables.remove("no_proxy")
        };
        let proxy = ("HTTPS_PROXY", "http://proxy.test");
        assert_eq!(exceptions(&[]), None);
        assert_eq!(
            exceptions(&[proxy, ("NO_PROXY", "a.test, localhost"), ("no_proxy", "b.test")]).unwrap(),
            "127.0.0.1,a.test,b.test,localhost,node1.test"
        );
        assert_eq!(exceptions(&[proxy, ("NO_PROXY", "*")]).unwrap(), "*");
    }
}
