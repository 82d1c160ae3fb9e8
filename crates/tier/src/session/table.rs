//! The commands of the tier.

pub struct Command {
    /// The command's name in lower case.
    pub name: &'static str,
    /// Number of arguments including the name; `-n` means at least `n`.
    arity: i64,
    /// Flags that clients know from Redis.
    flags: &'static [&'static str],
    /// Positions of the first and the last key; 0: none.
    keys: (i64, i64),
    /// Whether a client may use the command before authenticating.
    pub open: bool,
}

const fn command(name: &'static str, arity: i64, flags: &'static [&'static str], keys: (i64, i64)) -> Command {
    Command {
        name,
        arity,
        flags,
        keys,
        open: false,
    }
}

const fn open(name: &'static str, arity: i64) -> Command {
    Command {
        open: true,
        ..command(name, arity, &["noscript", "fast"], (0, 0))
    }
}

const READ: &[&str] = &["readonly", "fast"];
const PUBSUB: &[&str] = &["pubsub", "noscript"];

/// All commands.
pub const COMMANDS: [Command; 26] = [
    open("auth", -2),
    command("cairn.filter", 2, READ, (0, 0)),
    command("cairn.get", 2, READ, (1, 1)),
    command("client", -2, &["noscript"], (0, 0)),
    command("command", -1, &["loading"], (0, 0)),
    command("config", -2, &["admin", "noscript"], (0, 0)),
    command("dbsize", 1, READ, (0, 0)),
    command("del", -2, &["write"], (1, -1)),
    command("echo", 2, &["fast"], (0, 0)),
    command("exists", -2, READ, (1, -1)),
    command("get", 2, READ, (1, 1)),
    open("hello", -1),
    command("info", -1, &["loading"], (0, 0)),
    command("ping", -1, &["fast"], (0, 0)),
    command("psubscribe", -2, PUBSUB, (0, 0)),
    command("punsubscribe", -1, PUBSUB, (0, 0)),
    open("quit", -1),
    open("reset", 1),
    command("scan", -2, &["readonly"], (0, 0)),
    command("select", 2, &["fast"], (0, 0)),
    command("set", -3, &["write", "denyoom"], (1, 1)),
    command("strlen", 2, READ, (1, 1)),
    command("subscribe", -2, PUBSUB, (0, 0)),
    command("type", 2, READ, (1, 1)),
    command("unlink", -2, &["write", "fast"], (1, -1)),
    command("unsubscribe", -1, PUBSUB, (0, 0)),
];

impl Command {
    /// Finds a command by name.
    pub fn find(name: &[u8]) -> Option<&'static Self> {
        COMMANDS
            .iter()
            .find(|command| command.name.as_bytes().eq_ignore_ascii_case(name))
    }

    /// Whether the command takes this number of arguments, with the name.
    pub fn takes(&self, count: usize) -> bool {
        let count = i64::try_from(count).unwrap_or(i64::MAX);
        if self.arity < 0 {
            count >= -self.arity
        } else {
            count == self.arity
        }
    }

    /// Describes the command as `COMMAND` does.
    pub fn describe(&self, output: &mut bytes::BytesMut) {
        use crate::resp::Reply;
        output.array(7);
        output.bulk(self.name.as_bytes());
        output.integer(self.arity);
        output.array(self.flags.len());
        for flag in self.flags {
            output.status(flag);
        }
        output.integer(self.keys.0);
        output.integer(self.keys.1);
        output.integer(i64::from(self.keys.0 > 0));
        // Categories for access control, which clients of RESP3 expect.
        output.array(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_found_in_any_case() {
        assert!(Command::find(b"GeT").is_some_and(|command| command.takes(2) && !command.takes(3)));
        assert!(Command::find(b"EXISTS").is_some_and(|command| command.takes(9) && !command.takes(1)));
        assert!(Command::find(b"flushall").is_none());
    }
}
