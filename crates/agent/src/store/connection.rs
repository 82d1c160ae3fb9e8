//! A connection to a store.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use cairn_net::redis::{Client, Value};
use cairn_net::security::{Reloaded, is_link_local};
use cairn_net::{cause_text, within};
use rustls::ClientConfig;
use tokio::net::lookup_host;

use crate::access::{AccessFiles, FileError};
use crate::config::{StoreAddress, StoreConfig};
use crate::status::UnsafeClients;

/// Time limit for a connection including the handshake, and for a reply.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);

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
    #[error(transparent)]
    File(#[from] FileError),
    /// The store sends no events for changed keys.
    #[error(
        "{node} sends no keyspace events, so its content can't be followed; turn them on with \
         `redis-cli -h {host} -p {port} config set notify-keyspace-events '{wanted}'`, and set the same in its configuration file"
    )]
    EventsOff {
        /// Host and port.
        node: String,
        /// The node's host.
        host: String,
        /// The node's port.
        port: u16,
        /// The setting.
        wanted: &'static str,
    },
    /// The slots of a cluster have moved between nodes.
    #[error("the slots of the cluster have moved; listing its keys again")]
    SlotsMoved,
}

/// How to connect to the nodes of a store.
#[derive(Clone)]
pub struct Access {
    username: Option<String>,
    password: Option<Vec<u8>>,
    tls: Option<Arc<ClientConfig>>,
    database: u32,
    allow_link_local: bool,
}

impl Access {
    /// Reads the files in the configuration of a store.
    pub(crate) fn load(config: &StoreConfig, address: &StoreAddress) -> Result<Reloaded<AccessFiles<Self>>, FileError> {
        let authorities = config.ca_file.as_deref().filter(|_| address.tls);
        let (username, allow_link_local, address) = (config.username.clone(), config.allow_link_local, address.clone());
        AccessFiles::load(config.password_file.as_deref(), authorities, move |password, tls| {
            if password.is_some_and(<[u8]>::is_empty) {
                return Err("it is empty; write the store's password into it");
            }
            Ok(Self {
                username: username.clone(),
                password: password.map(<[u8]>::to_vec),
                tls: address.tls.then_some(tls),
                database: address.database,
                allow_link_local,
            })
        })
    }

    /// Number of the database.
    pub fn database(&self) -> u32 {
        self.database
    }
}

/// A connection to one node, after authentication.
pub struct Connection {
    /// Host and port.
    pub node: String,
    client: Client,
}

impl Connection {
    /// Connects, authenticates and selects the database.
    ///
    /// # Errors
    /// [`StoreError`] if one of these steps fails or takes too long.
    pub async fn open(access: &Access, host: &str, port: u16) -> Result<Self, StoreError> {
        let node = format!("{host}:{port}");
        let mut connection = match within(TIMEOUT, connect(access, host, port)).await {
            Ok(client) => Self { node, client },
            Err(source) => return Err(StoreError::Io { node, source }),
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

    /// Sends a command and waits for the reply.
    ///
    /// # Errors
    /// [`StoreError`], [`StoreError::Rejected`] if the store replies with an error.
    pub async fn call(&mut self, arguments: &[&[u8]]) -> Result<Value, StoreError> {
        let reply = within(TIMEOUT, self.client.call(arguments)).await;
        match reply.map_err(|error| self.failed(error))? {
            Value::Error(message) => Err(StoreError::Rejected {
                node: self.node.clone(),
                command: String::from_utf8_lossy(arguments[0]).into_owned(),
                message,
            }),
            reply => Ok(reply),
        }
    }

    /// Like [`Connection::call`]; `None` if the store lacks or forbids the command.
    pub async fn call_if_allowed(&mut self, arguments: &[&[u8]]) -> Result<Option<Value>, StoreError> {
        let is_temporary = |message: &str| {
            ["NOAUTH", "LOADING", "BUSY"]
                .iter()
                .any(|code| message.starts_with(code))
        };
        match self.call(arguments).await {
            Err(StoreError::Rejected { message, .. }) if !is_temporary(&message) => Ok(None),
            reply => reply.map(Some),
        }
    }

    /// The lines `name:value` in the reply to a command such as `INFO`; none if the command isn't allowed.
    pub async fn fields(&mut self, arguments: &[&[u8]]) -> Result<BTreeMap<String, String>, StoreError> {
        let reply = self.call_if_allowed(arguments).await?;
        let text = String::from_utf8_lossy(reply.as_ref().and_then(Value::text).unwrap_or_default());
        let fields = text.lines().filter_map(|line| line.split_once(':'));
        Ok(fields
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect())
    }

    /// The unsafe clients of a tier; `None` if the store doesn't count such clients.
    pub async fn unsafe_clients(&mut self) -> Result<Option<UnsafeClients>, StoreError> {
        let info = self.fields(&[b"INFO", b"clients"]).await?;
        let count = |name: &str| info.get(name)?.parse().ok();
        let counts = count("lmcache_resp_url_clients").zip(count("lmcache_resp_adapter_clients"));
        Ok(counts.map(|(resp_url, resp_adapter)| UnsafeClients { resp_url, resp_adapter }))
    }

    /// Sends a command without waiting for the reply.
    pub async fn send(&mut self, arguments: &[&[u8]]) -> Result<(), StoreError> {
        self.client.send(arguments).await.map_err(|error| self.failed(error))
    }

    /// Waits for the next reply or event.
    ///
    /// # Errors
    /// [`StoreError`] if the connection fails or the store sends something invalid.
    pub async fn read(&mut self) -> Result<Value, StoreError> {
        self.client.event().await.map_err(|error| self.failed(error))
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

async fn connect(access: &Access, host: &str, port: u16) -> io::Result<Client> {
    let addresses: Vec<_> = lookup_host((host, port)).await?.collect();
    // Nodes of a cluster name each other, and host names can change, so the check of the configuration isn't enough.
    if !access.allow_link_local && addresses.iter().any(|address| is_link_local(address.ip())) {
        return Err(io::Error::other(
            "it has a link-local address; set allow_link_local = true if a store listens there",
        ));
    }
    Client::connect(&addresses, host, access.tls.clone(), TIMEOUT).await
}

#[cfg(test)]
mod tests {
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
        let access = Access::load(&config, &address).unwrap();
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
