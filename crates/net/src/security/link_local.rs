//! Detects link-local addresses. No engine has one, and on cloud hosts such addresses belong to services that return
//! credentials.

use std::net::IpAddr;

/// Whether `ip` is link-local or the address of a cloud metadata service.
#[must_use]
pub fn is_link_local(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        IpAddr::V4(v4) => v4.is_link_local(),
        // fe80::/10, and fd00:ec2::/48 of the AWS metadata service.
        IpAddr::V6(v6) => v6.is_unicast_link_local() || v6.segments()[..3] == [0xfd00, 0x0ec2, 0],
    }
}

/// Whether the host of a URL is such an address or the name of a metadata service. Names aren't resolved; brackets are
/// optional.
#[must_use]
pub fn names_link_local(host: &str) -> bool {
    let host = host.trim_start_matches('[').trim_end_matches([']', '.']);
    match host.parse::<IpAddr>() {
        Ok(ip) => is_link_local(ip),
        Err(_) => host.eq_ignore_ascii_case("metadata.google.internal") || host.eq_ignore_ascii_case("metadata"),
    }
}
