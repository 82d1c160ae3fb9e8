//! Warnings that several roles share.

use cairn_net::security::{Security, read_text_file};
use cairn_net::tls;
use cairn_telemetry::ConfigWarning;

/// Removes the paths from addresses of index nodes.
pub fn index_paths(addresses: &mut [String]) {
    for (i, address) in addresses.iter_mut().enumerate() {
        let host = address.find("://").map_or(0, |scheme| scheme + "://".len());
        if let Some(path) = address[host..].trim_end_matches('/').find(['/', '?', '#']) {
            address.truncate(host + path);
            ConfigWarning::new(
                format!("index[{i}]"),
                "has a path, which is ignored",
                "end it after the port",
            )
            .report();
        }
    }
}

/// Warns of files whose certificates are all unusable as authorities. A file without any certificate is an error.
pub fn unusable_authorities(security: &Security) {
    for (key, file) in [
        ("tls_ca_file", &security.tls_ca_file),
        ("tls_client_ca_file", &security.tls_client_ca_file),
    ] {
        // A pipe can be read only once.
        let pem = file
            .as_deref()
            .filter(|file| file.is_file())
            .and_then(|file| read_text_file(file).ok());
        if pem.is_some_and(|pem| tls::certificates(&pem).is_ok() && tls::authorities(&pem).is_err()) {
            let problem = "has no usable certificate at start, so nobody is trusted until it has one";
            ConfigWarning::new(format!("security.{key}"), problem, "write the CA certificate into it").report();
        }
    }
}
