//! Determines the client address of a request.

use std::net::IpAddr;

use http::HeaderMap;

/// Returns the client's address: the connection's remote address, or the address that a trusted proxy reports in
/// `X-Forwarded-For`.
pub(crate) fn client_address(from: IpAddr, headers: &HeaderMap, proxies: &[IpAddr]) -> IpAddr {
    // Each proxy appends the address of its own client. Entries before the one added by a trusted proxy may be forged.
    let lists = headers.get_all("x-forwarded-for").iter().collect::<Vec<_>>();
    let hops = lists.iter().rev().filter_map(|list| list.to_str().ok());
    let mut address = from;
    for hop in hops.flat_map(|list| list.rsplit(',')) {
        match hop.trim().parse() {
            Ok(earlier) if proxies.contains(&address) => address = earlier,
            _ => break,
        }
    }
    address
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forwarded_header_is_used_only_from_trusted_proxies() {
        let mut headers = HeaderMap::new();
        headers.append("x-forwarded-for", "10.0.0.9, 10.0.0.1".parse().unwrap());
        headers.append("x-forwarded-for", "10.0.0.2".parse().unwrap());
        let address = |last: u8| IpAddr::from([10, 0, 0, last]);
        let proxies = [address(2), address(3)];
        assert_eq!(
            client_address(address(3), &headers, &proxies),
            address(1),
            "the search stops at the first address that is not a trusted proxy"
        );
        assert_eq!(
            client_address(address(7), &headers, &proxies),
            address(7),
            "the header is ignored from an untrusted address"
        );
        assert_eq!(client_address(address(3), &HeaderMap::new(), &proxies), address(3));
    }
}
