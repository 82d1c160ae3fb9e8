//! One connection of a client.

mod describe;
mod subscriptions;
mod table;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use self::subscriptions::{PATTERN_BYTES_MAX, Subscriptions};
use self::table::Command;
use crate::lmcache::{self, Client};
use crate::metrics::Outcome;
use crate::partition::UserId;
use crate::pattern;
use crate::resp::{ARGUMENT_BYTES_MAX, Parsed, Parser, Protocol, Reply};
use crate::tier::Tier;
use crate::users::{DEFAULT_USER, Login};
use crate::wire::{Socket, Wire};

/// How long a client may take for the next part of a value or a reply. The transfer holds memory meanwhile.
const STALL_MAX: Duration = Duration::from_secs(30);
/// Largest value that is read from a client without a password, only to reject the command.
const ANONYMOUS_VALUE_MAX: usize = 1 << 20;
/// Maximum number of keys that one `SCAN` looks at.
const SCAN_MAX: usize = 10_000;
const NOAUTH: &str = "NOAUTH Authentication required.";

/// Whether the connection stays open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    Stay,
    Close,
}

/// The state of a connection.
pub struct Session {
    tier: Arc<Tier>,
    wire: Wire,
    parser: Parser,
    user: Option<UserId>,
    login: Option<Login>,
    id: i64,
    name: Bytes,
    subscriptions: Subscriptions,
    protocol: Protocol,
    /// Known from the first command after `AUTH`.
    client: Option<Client>,
    /// Whether the client has sent a command that LMCache's native client never sends.
    has_handshake: bool,
}

impl Drop for Session {
    fn drop(&mut self) {
        if let Some(client) = self.client {
            self.tier.metrics.native.closed(client);
        }
    }
}

impl Session {
    /// Serves a client until it leaves.
    ///
    /// # Errors
    /// The connection failed, or has to be closed at once.
    pub async fn run(tier: Arc<Tier>, socket: Socket, id: i64) -> io::Result<()> {
        let user = tier.users.anonymous();
        let mut session = Self {
            tier,
            wire: Wire::new(socket, STALL_MAX),
            parser: Parser::default(),
            user: None,
            login: None,
            id,
            name: Bytes::new(),
            subscriptions: Subscriptions::default(),
            protocol: Protocol::Resp2,
            client: None,
            has_handshake: false,
        };
        session.set_user(user);
        session.serve().await?;
        session.wire.close().await;
        Ok(())
    }

    fn set_user(&mut self, user: Option<UserId>) {
        self.user = user;
        self.login = None;
        self.parser.set_authenticated(user.is_some());
    }

    /// Who sends a command on this key.
    fn recognise(&mut self, name: &[u8]) -> Client {
        *self.client.get_or_insert_with(|| {
            let client = Client::by_first_key(name, self.has_handshake);
            self.tier.metrics.native.opened(client);
            client
        })
    }

    async fn serve(&mut self) -> io::Result<()> {
        while self.is_admitted() {
            let next = match self.parser.next(&mut self.wire.input) {
                Ok(Parsed::Incomplete) => {
                    self.wire.flush().await?;
                    self.wait().await?
                }
                Ok(Parsed::Command(arguments)) => self.command(&arguments).await?,
                Ok(Parsed::Set { name, len }) => self.set(&name, len).await?,
                Ok(Parsed::TooLong(arguments)) => {
                    let is_set = arguments.first().is_some_and(|name| name.eq_ignore_ascii_case(b"SET"));
                    self.wire.output.error(&if is_set && arguments.len() > 3 {
                        "ERR SET takes no options here, because values don't expire".to_owned()
                    } else {
                        format!("ERR an argument is too long; keys may have {ARGUMENT_BYTES_MAX} bytes")
                    });
                    Next::Stay
                }
                Err(error) => {
                    self.wire.output.error(&format!("ERR {error}"));
                    Next::Close
                }
            };
            if next == Next::Close {
                return Ok(());
            }
            self.wire.flush_if_full().await?;
        }
        Ok(())
    }

    /// A connection ends when its password is removed.
    fn is_admitted(&mut self) -> bool {
        self.login.as_mut().is_none_or(|login| login.is_valid(&self.tier.users))
    }

    /// Waits for input, and sends events meanwhile.
    async fn wait(&mut self) -> io::Result<Next> {
        loop {
            let event = tokio::select! {
                received = self.wire.receive() => return Ok(if received? { Next::Stay } else { Next::Close }),
                event = self.subscriptions.next() => event,
            };
            let Some(event) = event else {
                tracing::debug!(client = self.id, "subscriber is too slow; closing its connection");
                return Ok(Next::Close);
            };
            if !self.is_admitted() {
                return Ok(Next::Close);
            }
            self.subscriptions.write(&event, self.protocol, &mut self.wire.output);
            while let Some(event) = self.subscriptions.try_next() {
                self.subscriptions.write(&event, self.protocol, &mut self.wire.output);
                self.wire.flush_if_full().await?;
            }
            self.wire.flush().await?;
        }
    }

    /// Handles `SET NAME VALUE`, whose value hasn't been received yet.
    async fn set(&mut self, name: &Bytes, len: usize) -> io::Result<Next> {
        let Some(user) = self.user else {
            self.wire.output.error(NOAUTH);
            if len > ANONYMOUS_VALUE_MAX {
                return Ok(Next::Close);
            }
            self.wire.skip_value(len).await?;
            return Ok(Next::Stay);
        };
        let client = self.recognise(name);
        if client == Client::RespUrl {
            self.wire.skip_value(len).await?;
            self.tier.metrics.count(user, Outcome::Rejected);
            self.wire.output.status("OK");
            return Ok(Next::Stay);
        }

        let stored = match self.tier.check_set(user, name, len) {
            Ok(()) => {
                let buffer = self.tier.store.memory.reserve(len).await;
                let value = self.wire.receive_value(buffer).await?;
                self.tier.set(user, name, value)
            }
            Err(error) => {
                self.wire.skip_value(len).await?;
                Err(error)
            }
        };
        match stored {
            // After an error, the native client misreads all further replies. LMCache's other clients in an engine
            // reuse the buffers of the whole batch while still sending.
            Err(error) if !client.is_native() && !lmcache::is_from_engine(name) => {
                self.wire.output.error(&error.to_string())
            }
            Ok(()) | Err(_) => self.wire.output.status("OK"),
        }
        Ok(Next::Stay)
    }

    async fn command(&mut self, arguments: &[Bytes]) -> io::Result<Next> {
        let Some((name, arguments)) = arguments.split_first() else {
            return Ok(Next::Stay);
        };
        let Some(command) = Command::find(name) else {
            let name = String::from_utf8_lossy(&name[..name.len().min(32)]).into_owned();
            self.wire.output.error(&format!(
                "ERR unknown command '{name}'; this tier stores values with GET, SET, EXISTS and DEL, and COMMAND lists the others"
            ));
            return Ok(Next::Stay);
        };
        let name = command.name;
        if !command.takes(arguments.len() + 1) {
            let error = format!("ERR wrong number of arguments for '{name}' command");
            self.wire.output.error(&error);
            return Ok(Next::Stay);
        }
        self.has_handshake |= !matches!(name, "auth" | "get" | "exists" | "del");
        if command.open {
            return Ok(self.open_command(name, arguments));
        }
        let Some(user) = self.user else {
            self.wire.output.error(NOAUTH);
            return Ok(Next::Stay);
        };
        let output = &mut self.wire.output;
        // In RESP2, a client can't tell replies from messages.
        let only_messages = self.subscriptions.is_active() && self.protocol == Protocol::Resp2;
        if only_messages && !matches!(name, "ping") && !name.ends_with("subscribe") {
            output.error(&format!(
                "ERR Can't execute '{name}': only (P)SUBSCRIBE / (P)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context"
            ));
            return Ok(Next::Stay);
        }
        match name {
            "get" | "exists" | "del" | "unlink" | "strlen" | "type" | "cairn.get" => {
                return self.key_command(user, name, arguments).await;
            }
            "cairn.filter" => self.filter(user, &arguments[0]).await?,
            "scan" => self.scan(user, arguments),
            "dbsize" => output.integer(i64::try_from(self.tier.values(user).usage(user).keys).unwrap_or(i64::MAX)),
            "set" => output.error("ERR SET takes no options here, because values don't expire"),
            "select" if &*arguments[0] == b"0" => output.status("OK"),
            "select" => output.error("ERR DB index is out of range"),
            "echo" => output.bulk(&arguments[0]),
            "ping" => match arguments {
                _ if only_messages => {
                    output.array(2);
                    output.bulk(b"pong");
                    output.bulk(arguments.first().map_or(b"", |text| &text[..]));
                }
                [] => output.status("PONG"),
                [text, ..] => output.bulk(text),
            },
            "subscribe" | "psubscribe" => {
                let subscribe = || self.tier.values(user).subscribe(user);
                if let Err(error) = self
                    .subscriptions
                    .add(name, arguments, subscribe, self.protocol, output)
                {
                    output.error(error);
                }
            }
            "unsubscribe" | "punsubscribe" => self.subscriptions.remove(name, arguments, self.protocol, output),
            "info" => self.info(user, arguments),
            "config" => self.config(user, arguments),
            "client" => self.client(arguments),
            "command" => self.commands(arguments),
            other => output.error(&format!("ERR '{other}' isn't implemented")),
        }
        Ok(Next::Stay)
    }

    /// Commands that need no password.
    fn open_command(&mut self, name: &str, arguments: &[Bytes]) -> Next {
        match (name, arguments) {
            ("auth", [password]) => self.reply_to_auth(DEFAULT_USER.as_bytes(), password),
            ("auth", [user, password]) => self.reply_to_auth(user, password),
            ("hello", _) => self.hello(arguments),
            ("reset", _) => {
                self.subscriptions = Subscriptions::default();
                self.protocol = Protocol::Resp2;
                self.set_user(self.tier.users.anonymous());
                self.wire.output.status("RESET");
            }
            ("quit", _) => {
                self.wire.output.status("OK");
                return Next::Close;
            }
            (_, _) => self.wire.output.error("ERR syntax error"),
        }
        Next::Stay
    }

    fn authenticate(&mut self, name: &[u8], password: &[u8]) -> Result<(), &'static str> {
        let user = self.tier.authenticate(name, password)?;
        self.set_user(Some(user));
        // Some clients send the two in the other order.
        let mut logins = [password, name].map(|password| Login::new(user, password));
        let is_swapped = !logins[0].is_valid(&self.tier.users);
        self.login = logins.into_iter().nth(usize::from(is_swapped));
        Ok(())
    }

    fn reply_to_auth(&mut self, name: &[u8], password: &[u8]) {
        match self.authenticate(name, password) {
            Ok(()) => self.wire.output.status("OK"),
            Err(error) => self.wire.output.error(error),
        }
    }

    async fn key_command(&mut self, user: UserId, command: &str, names: &[Bytes]) -> io::Result<Next> {
        let client = self.recognise(&names[0]);
        let values = self.tier.values(user);
        let peek = || values.peek(user, &names[0]);
        match command {
            "get" if client == Client::RespUrl => self.wire.output.nil(self.protocol),
            "exists" if client == Client::RespUrl => self.wire.output.integer(0),
            "get" => match self.tier.get(user, &names[0], client).await {
                Some(value) => self.wire.send_value(&value).await?,
                // The native client would wait forever for more after a nil.
                None if client == Client::RespAdapter => return Ok(Next::Close),
                None => self.wire.output.nil(self.protocol),
            },
            "cairn.get" => match values.share(user, &names[0], self.tier.store.now()) {
                Some(value) => self.wire.send_value(&value).await?,
                None => self.wire.output.nil(self.protocol),
            },
            "exists" => {
                let mut found = 0;
                for name in names {
                    found += i64::from(self.tier.exists(user, name, client).await);
                }
                self.wire.output.integer(found);
            }
            "strlen" => {
                let len = peek().map_or(0, |value| value.len());
                self.wire.output.integer(i64::try_from(len).unwrap_or(i64::MAX));
            }
            "type" => self
                .wire
                .output
                .status(if peek().is_some() { "string" } else { "none" }),
            _ => {
                let deleted = names.iter().filter(|name| values.delete(user, name)).count();
                self.wire.output.integer(i64::try_from(deleted).unwrap_or(i64::MAX));
            }
        }
        Ok(Next::Stay)
    }

    /// `CAIRN.FILTER KNOWN`: the filter of the keys, for siblings.
    async fn filter(&mut self, user: UserId, known: &[u8]) -> io::Result<()> {
        let (version, bytes) = self.tier.filters[usize::from(user)]
            .get(self.tier.values(user), user)
            .await;
        let version = version.to_string();
        let output = &mut self.wire.output;
        output.array(3);
        output.bulk(self.tier.instance.as_bytes());
        output.bulk(version.as_bytes());
        output.bulk(if known == version.as_bytes() { b"" } else { &bytes });
        self.wire.flush_if_full().await
    }

    /// `SCAN CURSOR [MATCH PATTERN] [COUNT N] [TYPE T]`.
    fn scan(&mut self, user: UserId, arguments: &[Bytes]) {
        let number = |text: &Bytes| std::str::from_utf8(text).ok()?.parse::<u64>().ok();
        let output = &mut self.wire.output;
        let Some(cursor) = number(&arguments[0]) else {
            return output.error("ERR invalid cursor");
        };
        let (mut wanted, mut count, mut strings) = (None, 10, true);
        for option in arguments[1..].chunks(2) {
            match option {
                [name, pattern] if name.eq_ignore_ascii_case(b"MATCH") && pattern.len() <= PATTERN_BYTES_MAX => {
                    wanted = Some(pattern);
                }
                [name, value] if name.eq_ignore_ascii_case(b"COUNT") && number(value).is_some_and(|n| n > 0) => {
                    count = number(value).and_then(|n| usize::try_from(n).ok()).unwrap_or(SCAN_MAX);
                }
                [name, kind] if name.eq_ignore_ascii_case(b"TYPE") => strings = kind.eq_ignore_ascii_case(b"string"),
                _ => return output.error("ERR syntax error"),
            }
        }
        let (next, mut names) = self.tier.values(user).scan(user, cursor, count.min(SCAN_MAX));
        names.retain(|name| strings && wanted.is_none_or(|pattern| pattern::matches(pattern, name)));
        output.array(2);
        output.bulk(next.to_string().as_bytes());
        output.array(names.len());
        for name in names {
            output.bulk(&name);
        }
    }
}
