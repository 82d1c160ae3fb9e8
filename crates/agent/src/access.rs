//! The secret and the certificate authorities for an engine, a store or the Kubernetes API, from files that can change.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cairn_net::security::{CredentialFiles, Reloaded, Secret, read_text_file};
use cairn_net::tls;
use rustls::{ClientConfig, RootCertStore};

/// A file from the configuration can't be read, or has invalid content.
#[derive(Debug, thiserror::Error)]
#[error("cannot use {path}: {fault}")]
pub struct FileError {
    path: String,
    fault: String,
}

type Make<T> = dyn Fn(Option<&[u8]>, Arc<ClientConfig>) -> Result<T, &'static str> + Send + Sync;

/// The files for one server, of which a `T` is made.
pub(crate) struct AccessFiles<T> {
    secret: Option<PathBuf>,
    authorities: Option<PathBuf>,
    make: Box<Make<T>>,
    has_trusted: AtomicBool,
}

impl<T: Send + Sync + 'static> AccessFiles<T> {
    /// Reads the files. `make` gets the secret and the TLS settings, and returns an error that says what is wrong with
    /// the secret.
    pub(crate) fn load(
        secret: Option<&Path>,
        authorities: Option<&Path>,
        make: impl Fn(Option<&[u8]>, Arc<ClientConfig>) -> Result<T, &'static str> + Send + Sync + 'static,
    ) -> Result<Reloaded<Self>, FileError> {
        Reloaded::load(Self {
            secret: secret.map(Path::to_owned),
            authorities: authorities.map(Path::to_owned),
            make: Box::new(make),
            has_trusted: AtomicBool::new(false),
        })
    }
}

impl<T: Send + Sync + 'static> CredentialFiles for AccessFiles<T> {
    type Content = [Option<Vec<u8>>; 2];
    type Value = T;
    type Error = FileError;

    fn read(&self) -> Result<Self::Content, FileError> {
        let read = |path: &Option<PathBuf>| {
            let content = path.as_deref().map(read_text_file).transpose();
            content.map_err(|error| invalid(path, error))
        };
        Ok([read(&self.secret)?, read(&self.authorities)?])
    }

    fn parse(&self, [secret, pem]: &Self::Content) -> Result<T, FileError> {
        let roots = match (&self.authorities, pem) {
            (Some(path), Some(pem)) => tls::authorities_or_none(path, pem, !self.has_trusted.load(Ordering::Relaxed)),
            (_, _) => Ok(RootCertStore::empty()),
        };
        let roots = roots.map_err(|fault| invalid(&self.authorities, format!("it {fault}")))?;
        self.has_trusted.store(!roots.is_empty(), Ordering::Relaxed);
        let tls = tls::trusting(roots).with_no_client_auth().into();
        let secret = secret.as_deref().map(Secret::first_to_send);
        let secret = secret
            .transpose()
            .map_err(|fault| invalid(&self.secret, format!("it {fault}")))?;
        let secret = secret.map(Option::unwrap_or_default);
        (self.make)(secret, tls).map_err(|fault| invalid(&self.secret, fault))
    }

    fn describe(&self, _value: &T) -> String {
        let files = self.secret.iter().chain(&self.authorities);
        let files: Vec<String> = files.map(|path| path.display().to_string()).collect();
        format!("credentials: {}", files.join(", "))
    }
}

fn invalid(path: &Option<PathBuf>, fault: impl ToString) -> FileError {
    FileError {
        path: path.iter().map(|path| path.display().to_string()).collect(),
        fault: fault.to_string(),
    }
}
