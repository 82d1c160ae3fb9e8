//! The commands by which clients learn about the server: `INFO`, `CONFIG`, `CLIENT`, `COMMAND` and `HELLO`.

use bytes::{Bytes, BytesMut};

use super::Session;
use super::table::{COMMANDS, Command};
use crate::metrics::Outcome;
use crate::partition::UserId;
use crate::pattern;
use crate::resp::{Protocol, Reply};

/// The version of Redis whose commands these are. Some clients check the version.
const REDIS_VERSION: &str = "7.0.0";

fn is(argument: &Bytes, word: &str) -> bool {
    argument.eq_ignore_ascii_case(word.as_bytes())
}

impl Session {
    /// `INFO [SECTION...]`.
    pub(super) fn info(&mut self, user: UserId, sections: &[Bytes]) {
        let tier = &self.tier;
        let values = tier.values(user);
        let usage = values.usage(user);
        let count = |outcome| tier.metrics.get(user, outcome);
        let server = format!(
            "redis_version:{REDIS_VERSION}\r\nserver_name:cairn-tier\r\ncairn_version:{}\r\nredis_mode:standalone\r\n\
             process_id:{}\r\nrun_id:{}\r\ntcp_port:{}\r\nuptime_in_seconds:{}\r\n",
            env!("CARGO_PKG_VERSION"),
            std::process::id(),
            tier.instance,
            tier.port,
            tier.store.now().as_secs(),
        );
        let clients = format!(
            "connected_clients:{}\r\nlmcache_resp_url_clients:{}\r\nlmcache_resp_adapter_clients:{}\r\n",
            tier.metrics.connections.get(),
            tier.metrics.native.resp_url.get(),
            tier.metrics.native.resp_adapter.get()
        );
        let memory = format!(
            "used_memory:{}\r\nmaxmemory:{}\r\nmaxmemory_policy:allkeys-lru\r\n",
            usage.bytes,
            values.capacity()
        );
        let stats = format!(
            "keyspace_hits:{}\r\nkeyspace_misses:{}\r\nevicted_keys:{}\r\n",
            count(Outcome::Sent) + count(Outcome::SentFromSibling),
            count(Outcome::Missing) + count(Outcome::Broken),
            usage.evictions
        );
        let keyspace = match usage.keys {
            0 => String::new(),
            keys => format!("db0:keys={keys},expires=0,avg_ttl=0\r\n"),
        };
        let all = ["all", "default", "everything"];
        let wanted = |name: &str| {
            sections.is_empty()
                || sections
                    .iter()
                    .any(|section| is(section, name) || all.iter().any(|all| is(section, all)))
        };
        let found = [
            ("Server", server),
            ("Clients", clients),
            ("Memory", memory),
            ("Stats", stats),
            ("Replication", "role:master\r\nconnected_slaves:0\r\n".to_owned()),
            ("Keyspace", keyspace),
        ];
        let found = found.into_iter().filter(|(name, _)| wanted(name));
        let text: Vec<String> = found.map(|(name, lines)| format!("# {name}\r\n{lines}")).collect();
        self.wire.output.bulk(text.join("\r\n").as_bytes());
    }

    /// `CONFIG GET PATTERN...`.
    pub(super) fn config(&mut self, user: UserId, arguments: &[Bytes]) {
        let output = &mut self.wire.output;
        let [get, patterns @ ..] = arguments else { return };
        if !is(get, "get") || patterns.is_empty() {
            output.error("ERR only CONFIG GET is supported; change the tier's configuration file and restart it");
            return;
        }
        let settings = [
            ("maxmemory", self.tier.values(user).capacity().to_string()),
            ("maxmemory-policy", "allkeys-lru".to_owned()),
            ("notify-keyspace-events", "AKE".to_owned()),
            ("proto-max-bulk-len", self.tier.store.memory.value_max().to_string()),
            ("databases", "1".to_owned()),
            ("save", String::new()),
            ("appendonly", "no".to_owned()),
            ("timeout", "0".to_owned()),
        ];
        let wanted = |name: &str| {
            let mut patterns = patterns.iter().filter(|pattern| pattern.len() <= 64);
            patterns.any(|pattern| pattern::matches(&pattern.to_ascii_lowercase(), name.as_bytes()))
        };
        let found: Vec<_> = settings.iter().filter(|(name, _)| wanted(name)).collect();
        output.map(found.len(), self.protocol);
        for (name, value) in found {
            output.bulk(name.as_bytes());
            output.bulk(value.as_bytes());
        }
    }

    /// `CLIENT SUBCOMMAND...`.
    pub(super) fn client(&mut self, arguments: &[Bytes]) {
        let output = &mut self.wire.output;
        match arguments {
            [command, _, _] if is(command, "setinfo") => output.status("OK"),
            [command, name] if is(command, "setname") => {
                self.name = Bytes::copy_from_slice(&name[..name.len().min(64)]);
                output.status("OK");
            }
            [command, _] if is(command, "no-evict") || is(command, "no-touch") => output.status("OK"),
            [command] if is(command, "getname") => output.bulk(&self.name),
            [command] if is(command, "id") => output.integer(self.id),
            _ => output.error(
                "ERR unknown subcommand of CLIENT; this tier has SETINFO, SETNAME, GETNAME, ID, NO-EVICT and NO-TOUCH",
            ),
        }
    }

    /// `COMMAND [COUNT | DOCS | INFO NAME...]`.
    pub(super) fn commands(&mut self, arguments: &[Bytes]) {
        let output = &mut self.wire.output;
        let describe = |commands: &[Option<&Command>], output: &mut BytesMut| {
            output.array(commands.len());
            for command in commands {
                match command {
                    Some(command) => command.describe(output),
                    None => output.nil(self.protocol),
                }
            }
        };
        let all = || COMMANDS.iter().map(Some).collect::<Vec<_>>();
        match arguments {
            [] => describe(&all(), output),
            [count] if is(count, "count") => output.integer(COMMANDS.len() as i64),
            [docs, ..] if is(docs, "docs") => output.map(0, self.protocol),
            [info] if is(info, "info") => describe(&all(), output),
            [info, names @ ..] if is(info, "info") => {
                let found: Vec<_> = names.iter().map(|name| Command::find(name)).collect();
                describe(&found, output);
            }
            _ => output.error("ERR unknown subcommand of COMMAND; this tier has COUNT, DOCS and INFO"),
        }
    }

    /// `HELLO [VERSION [AUTH NAME PASSWORD] [SETNAME NAME]]`.
    pub(super) fn hello(&mut self, arguments: &[Bytes]) {
        let (version, mut options) = match arguments {
            [] => (None, arguments),
            [version, options @ ..] => (Some(version), options),
        };
        let protocol = match version.map(|version| &version[..]) {
            None => self.protocol,
            Some(b"2") => Protocol::Resp2,
            Some(b"3") => Protocol::Resp3,
            Some(_) => return self.wire.output.error("NOPROTO unsupported protocol version"),
        };
        loop {
            options = match options {
                [] => break,
                [auth, name, password, rest @ ..] if is(auth, "auth") => {
                    if let Err(error) = self.authenticate(name, password) {
                        self.wire.output.error(error);
                        return;
                    }
                    rest
                }
                [setname, name, rest @ ..] if is(setname, "setname") => {
                    self.name = Bytes::copy_from_slice(&name[..name.len().min(64)]);
                    rest
                }
                _ => {
                    self.wire.output.error("ERR syntax error in HELLO");
                    return;
                }
            };
        }
        let output = &mut self.wire.output;
        if self.user.is_none() {
            output
                .error("NOAUTH HELLO must be called with the client already authenticated, or with AUTH NAME PASSWORD");
            return;
        }
        self.protocol = protocol;
        output.map(7, protocol);
        for (name, value) in [("server", "redis"), ("version", REDIS_VERSION)] {
            output.bulk(name.as_bytes());
            output.bulk(value.as_bytes());
        }
        output.bulk(b"proto");
        output.integer(protocol as i64);
        output.bulk(b"id");
        output.integer(self.id);
        for (name, value) in [("mode", "standalone"), ("role", "master")] {
            output.bulk(name.as_bytes());
            output.bulk(value.as_bytes());
        }
        output.bulk(b"modules");
        output.array(0);
    }
}
