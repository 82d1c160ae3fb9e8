//! A connection to a store.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use cairn_net::cause_text;
use cairn_net::security::{CredentialFiles, is_link_local, read_text_file};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::resp::{Value, command, decode};
use crate::config::{StoreAddress, StoreConfig};
use crate::tls;

/// Time limit for a connection with its handshake, and for a reply.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);
/// Free space in the buffer before each read, in bytes.
const READ_CHUNK: usize = 16 << 10;
/// Time without data after which the kernel checks whether the other side still exists, and interval of its checks.
const KEEPALIVE: Duration = Duration::from_secs(5);

/// Why a store can't be followed at the moment.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The connection failed.
    #[error("{node}: {}", cause_text(source))]
    Io {
        /// Host and port.
        node: String,
        /// The cause.
        source: io::Error,
    },
    /// The store sent something invalid.
    #[error("{node}: {fault}")]
    Protocol {
        /// Host and port.
        node: String,
        /// What is wrong.
        fault: String,
    },
    /// The store rejected a command.
    #[error("{node} rejected {command}: {message}")]
    Rejected {
        /// Host and port.
        node: String,
        /// Name of the command.
        command: String,
        /// The store's message.
        message: String,
    },
    /// A file from the configuration can't be used.
    #[error("can't use {}: {fault}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        fault: String,
    },
    /// The store sends no events for changed keys.
    #[error(
        "{node} sends no keyspace events, so its content can't be followed; turn them on with \
         `redis-cli -h {host} -p {port} config set notify-keyspace-events {wanted}`, and set the same in its configuration file"
    )]
    EventsOff {
        /// Host and port.
        node: String,
        /// Its host.
        host: String,
        /// Its port.
        port: u16,
        /// The setting.
        wanted: &'static str,
    },
    /// The slots of a cluster have moved between its nodes.
    #[error("the slots of the cluster have moved; listing its keys again")]
    SlotsMoved,
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// How to connect to the nodes of a store.
#[derive(Clone)]
pub struct Access {
    username: Option<String>,
    password: Option<Vec<u8>>,
    tls: Option<TlsConnector>,
    database: u32,
    allow_link_local: bool,
}

impl Access {
    /// Number of the database.
    pub fn database(&self) -> u32 {
        self.database
    }
}

/// The files in the configuration of a store.
pub struct StoreFiles {
    pub config: StoreConfig,
    pub address: StoreAddress,
}

impl CredentialFiles for StoreFiles {
    /// The password and the authorities.
    type Content = [Option<Vec<u8>>; 2];
    type Value = Access;
    type Error = StoreError;

    fn read(&self) -> Result<Self::Content, StoreError> {
        let read = |path: &Path| read_text_file(path).map_err(|error| invalid(path, error.to_string()));
        let authorities = self.config.ca_file.as_deref().filter(|_| self.address.tls);
        Ok([
            self.config.password_file.as_deref().map(read).transpose()?,
            authorities.map(read).transpose()?,
        ])
    }

    fn parse(&self, [password, pem]: &Self::Content) -> Result<Access, StoreError> {
        let password = password.as_ref().map(|password| password.trim_ascii().to_vec());
        if let (Some(path), Some([])) = (&self.config.password_file, password.as_deref()) {
            return Err(invalid(
                path,
                "it is empty; write the store's password into it".to_owned(),
            ));
        }
        let authorities = self.config.ca_file.as_deref().zip(pem.as_deref());
        let tls = match authorities {
            Some((path, pem)) => Some(tls::trusting(Some(pem)).map_err(|fault| invalid(path, fault))?),
            None => None,
        };
        Ok(Access {
            username: self.config.username.clone(),
            password,
            tls: tls.map(|config| TlsConnector::from(Arc::new(config))),
            database: self.address.database,
            allow_link_local: self.config.allow_link_local,
        })
    }

    fn describe(&self, _access: &Access) -> String {
        format!("password or certificate authorities of the store {}", self.config.url)
    }
}

fn invalid(path: &Path, fault: String) -> StoreError {
    StoreError::File {
        path: path.to_owned(),
        fault,
    }
}

/// A connection to one node, after authentication.
pub struct Connection {
    /// Host and port.
    pub node: String,
    stream: Box<dyn Stream>,
    buffer: BytesMut,
}

impl Connection {
    /// Connects, authenticates and selects the database.
    ///
    /// # Errors
    /// [`StoreError`] if one of these steps fails or takes too long.
    pub async fn open(access: &Access, host: &str, port: u16) -> Result<Self, StoreError> {
        let node = format!("{host}:{port}");
        let opened = match timeout(TIMEOUT, connect(access, host, port)).await {
            Ok(opened) => opened,
            Err(_) => Err(io::ErrorKind::TimedOut.into()),
        };
        let stream = opened.map_err(|source| StoreError::Io {
            node: node.clone(),
            source,
        })?;
        let mut connection = Self {
            node,
            stream,
            buffer: BytesMut::new(),
        };
        match (&access.username, &access.password) {
            (Some(username), Some(password)) => {
                connection.call(&[b"AUTH", username.as_bytes(), password]).await?;
            }
            (None, Some(password)) => {
                connection.call(&[b"AUTH", password]).await?;
            }
            (_, None) => {}
        }
        if access.database != 0 {
            connection
                .call(&[b"SELECT", access.database.to_string().as_bytes()])
                .await?;
        }
        Ok(connection)
    }

    /// Sends a command and waits for its reply.
    ///
    /// # Errors
    /// [`StoreError`], [`StoreError::Rejected`] if the store replies with an error.
    pub async fn call(&mut self, arguments: &[&[u8]]) -> Result<Value, StoreError> {
        self.send(arguments).await?;
        let reply = match timeout(TIMEOUT, self.read()).await {
            Ok(reply) => reply?,
            Err(_) => return Err(self.failed(io::ErrorKind::TimedOut.into())),
        };
        match reply {
            Value::Error(mut message) => {
                // Redis repeats the arguments of a command that it doesn't know, such as the password after a disabled AUTH.
                if let Some(end) = message.find(", with args") {
                    message.truncate(end);
                }
                Err(StoreError::Rejected {
                    node: self.node.clone(),
                    command: String::from_utf8_lossy(arguments[0]).into_owned(),
                    message,
                })
            }
            reply => Ok(reply),
        }
    }

    /// Sends a command without waiting for its reply.
    ///
    /// # Errors
    /// [`StoreError::Io`].
    pub async fn send(&mut self, arguments: &[&[u8]]) -> Result<(), StoreError> {
        let sent = self.stream.write_all(&command(arguments)).await;
        sent.map_err(|error| self.failed(error))
    }

    /// Waits for the next reply or event.
    ///
    /// # Errors
    /// [`StoreError`] if the connection fails or the store sends something invalid.
    pub async fn read(&mut self) -> Result<Value, StoreError> {
        loop {
            match decode(&mut self.buffer) {
                Ok(Some(value)) => return Ok(value),
                Ok(None) => {}
                Err(fault) => return Err(self.invalid(fault)),
            }
            self.buffer.reserve(READ_CHUNK);
            match self.stream.read_buf(&mut self.buffer).await {
                Ok(0) => return Err(self.failed(io::ErrorKind::ConnectionReset.into())),
                Ok(_) => {}
                Err(error) => return Err(self.failed(error)),
            }
        }
    }

    /// The error for a reply that can't be used.
    pub fn invalid(&self, fault: &str) -> StoreError {
        StoreError::Protocol {
            node: self.node.clone(),
            fault: fault.to_owned(),
        }
    }

    fn failed(&self, source: io::Error) -> StoreError {
        StoreError::Io {
            node: self.node.clone(),
            source,
        }
    }
}

async fn connect(access: &Access, host: &str, port: u16) -> io::Result<Box<dyn Stream>> {
    let addresses: Vec<_> = lookup_host((host, port)).await?.collect();
    // Nodes of a cluster name each other, and host names can change, so the check of the configuration isn't enough.
    if !access.allow_link_local && addresses.iter().any(|address| is_link_local(address.ip())) {
        return Err(io::Error::other(
            "it has a link-local address; set allow_link_local = true if a store listens there",
        ));
    }
    let stream = TcpStream::connect(&addresses[..]).await?;
    stream.set_nodelay(true)?;
    let keepalive = socket2::TcpKeepalive::new()
        .with_time(KEEPALIVE)
        .with_interval(KEEPALIVE);
    socket2::SockRef::from(&stream).set_tcp_keepalive(&keepalive)?;
    let Some(tls) = &access.tls else {
        return Ok(Box::new(stream));
    };
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    Ok(Box::new(tls.connect(name, stream).await?))
}

#[cfg(test)]
mod tests {
    use cairn_net::security::Reloaded;

    use super::*;

    #[test]
    fn new_password_is_used_and_an_empty_file_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("password");
        std::fs::write(&file, "old\n").unwrap();
        let config = StoreConfig {
            password_file: Some(file.clone()),
            ..StoreConfig::at("redis://127.0.0.1:1")
        };
        let address = config.address().unwrap();
        let access = Reloaded::load(StoreFiles { config, address }).unwrap();
        for (text, password) in [("old", "old"), ("new\n", "new"), ("\n", "new"), ("newer", "newer")] {
            std::fs::write(&file, text).unwrap();
            access.read_again();
            assert_eq!(access.current().password.as_deref(), Some(password.as_bytes()));
        }
        std::fs::remove_file(&file).unwrap();
        access.read_again();
        assert_eq!(access.current().password.as_deref(), Some(&b"newer"[..]));
    }
}
