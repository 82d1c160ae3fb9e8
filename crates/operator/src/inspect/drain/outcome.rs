//! Prints what a drain has changed.

use std::collections::BTreeSet;

use cairn_cli::output;
use cairn_proto::v1::{DrainReply, LockstepGroup, StatusReply};
use serde_json::json;

use super::DrainArgs;
use super::target::Target;
use crate::inspect::status::unreachable_servers;

/// The result of a change.
pub(super) struct Outcome<'a> {
    args: &'a DrainArgs,
    target: &'a Target,
    /// The status before the change.
    status: &'a StatusReply,
    reply: DrainReply,
    /// The target's groups that drain as a whole.
    groups: Vec<&'a LockstepGroup>,
    /// The other API servers because of which they do.
    drained_by: BTreeSet<&'a str>,
}

impl<'a> Outcome<'a> {
    pub(super) fn new(args: &'a DrainArgs, target: &'a Target, status: &'a StatusReply, reply: DrainReply) -> Self {
        let (mut groups, mut drained_by) = (Vec::new(), BTreeSet::new());
        let is_changed = |group: &&LockstepGroup| reply.workers.iter().any(|worker| group.workers.contains(worker));
        for group in status.groups.iter().filter(is_changed) {
            let down = unreachable_servers(group, &status.workers);
            let (own, others): (Vec<_>, Vec<_>) =
                group.engine_urls.iter().partition(|url| target.engines.contains(url));
            let others = others.into_iter().map(String::as_str);
            let others = Vec::from_iter(others.filter(|url| !down.contains(url) && drains_whole(status, url, &[])));
            let stops_others =
                group.engine_urls.len() > 1 && own.iter().any(|url| drains_whole(status, url, &reply.workers));
            if !others.is_empty() || (!args.undo && stops_others) {
                groups.push(group);
            }
            drained_by.extend(others);
        }
        Self {
            args,
            target,
            status,
            reply,
            groups,
            drained_by,
        }
    }

    /// Names the groups that drain with the engines.
    pub(super) fn print_groups(&self) {
        if self.args.json {
            return;
        }
        for group in &self.groups {
            let (name, servers) = (&group.name, group.engine_urls.join(", "));
            output::line(format!(
                "the engine steps with group {name}, which drains as a whole: {servers}"
            ));
        }
    }

    pub(super) fn print(&self) {
        if self.args.json {
            let value = json!({
                "workers": self.reply.workers, "engines": self.target.engines, "lasts": self.reply.lasts,
                "draining": !self.args.undo || !self.groups.is_empty(),
                "group": self.groups.first().map(|group| &group.name), "drained_by": self.drained_by,
            });
            return output::line(value.to_string());
        }

        for (url, name) in self.target.engines.iter().zip(self.target.names()) {
            let is_absent = self.status.workers.iter().all(|worker| worker.engine_url != *url);
            if is_absent && (self.args.host.is_some() || self.reply.workers.is_empty()) {
                let state = if self.args.undo {
                    "accepts new requests"
                } else {
                    "drains"
                };
                output::line(format!("{name} is absent, and {state} when it returns"));
            } else if self.args.host.is_some() {
                output::line(format!("{name} {}", self.state(url)));
            } else {
                for worker in &self.reply.workers {
                    output::line(format!("worker {worker} {}", self.state(url)));
                }
            }
        }
        if self.args.undo {
            for url in &self.drained_by {
                output::line(format!(
                    "{url} still drains the group; to end that, run `cairn drain {} --undo`",
                    output::shell_word(url)
                ));
            }
        }
    }

    fn state(&self, url: &String) -> &'static str {
        match (self.args.wait, self.args.undo) {
            (true, _) => "may stop",
            (false, true) if self.groups.iter().any(|group| group.engine_urls.contains(url)) => {
                "still drains with its group"
            }
            (false, true) => "accepts new requests",
            (false, false) => "is draining: it gets no new requests",
        }
    }
}

/// Whether all ranks of an API server drain, if the `drained` workers do too.
fn drains_whole(status: &StatusReply, url: &str, drained: &[u32]) -> bool {
    let mut ranks = status.workers.iter().filter(|known| known.engine_url == url).peekable();
    ranks.peek().is_some() && ranks.all(|known| known.draining || drained.contains(&known.worker))
}
