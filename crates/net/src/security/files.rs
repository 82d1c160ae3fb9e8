//! The content of the files with certificates and their key.

use super::{Security, SecurityError, read_file};

/// The content of all files; `None` for settings that aren't set.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Files {
    pub(super) cert: Option<Vec<u8>>,
    pub(super) key: Option<Vec<u8>>,
    pub(super) authorities: Option<Vec<u8>>,
    pub(super) client_authorities: Option<Vec<u8>>,
}

impl Files {
    /// Whether the settings name any file.
    pub(super) fn are_named(security: &Security) -> bool {
        let Security {
            tls_cert_file,
            tls_key_file,
            tls_ca_file,
            tls_client_ca_file,
            ..
        } = security;
        let certificates = [tls_cert_file, tls_key_file, tls_ca_file, tls_client_ca_file];
        certificates.into_iter().any(Option::is_some)
    }

    /// Reads the files.
    ///
    /// # Errors
    /// [`SecurityError::Read`], or [`SecurityError::Content`] if a file is too large.
    pub(super) fn read(security: &Security) -> Result<Self, SecurityError> {
        let read = |setting, path: Option<&std::path::Path>| path.map(|path| read_file(setting, path)).transpose();
        Ok(Self {
            cert: read("tls_cert_file", security.tls_cert_file.as_deref())?,
            key: read("tls_key_file", security.tls_key_file.as_deref())?,
            authorities: read("tls_ca_file", security.tls_ca_file.as_deref())?,
            client_authorities: read("tls_client_ca_file", security.tls_client_ca_file.as_deref())?,
        })
    }
}
