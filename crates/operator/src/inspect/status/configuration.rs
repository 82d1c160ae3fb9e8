//! The cluster's configuration, and the version that each router serves with.

use cairn_cli::output;
use cairn_proto::v1::{RouterState, RouterStatus, StatusReply, Version};
use serde_json::{Value, json};

use super::known;
use crate::history::{made_by, time};

/// Whether a router answers all requests with status 503, because it waits for its first version.
pub(super) fn is_lacking(router: &RouterStatus) -> bool {
    let state = router.state.as_ref();
    state.is_some_and(|state| state.follows_cluster && state.version == 0)
}

pub(super) fn to_json(present: Option<&Version>) -> Value {
    json!(
        present
            .map(|version| json!({"version": version.number, "time": time(version.at_ms), "author": version.author}))
    )
}

pub(super) fn routers_json(routers: &[RouterStatus]) -> Value {
    let row = |router: &RouterStatus| {
        let state = router.state.as_ref();
        json!({
            "name": router.name, "url": known(&router.url), "host": state.and_then(|state| known(&state.host)),
            "release": state.and_then(|state| known(&state.release)), "follow": state.map(source),
            "version": state.map(|state| state.version).filter(|version| *version > 0),
            "problem": state.and_then(|state| known(&state.problem)),
            "silent_ms": (router.silent_ms > 0).then_some(router.silent_ms),
        })
    };
    routers.iter().map(row).collect()
}

pub(super) fn print(status: &StatusReply) {
    if status.routers.is_empty() && status.configuration.is_none() {
        return;
    }
    output::line("");
    let present = status.configuration.as_ref();
    if !status.routers.is_empty() {
        let mut rows = Vec::from_iter(status.routers.iter().map(|router| row(router, present)));
        rows.sort();
        let head = ["ROUTER", "HOST", "RELEASE", "FOLLOWS", "VERSION", "STATE"];
        rows.insert(0, head.map(String::from).to_vec());
        output::table(&rows);
    }
    output::line(match present {
        Some(version) => format!("the cluster's configuration: version {}", made_by(version)),
        None => "the cluster's configuration: none was applied".to_owned(),
    });
}

fn row(router: &RouterStatus, present: Option<&Version>) -> Vec<String> {
    let state = router.state.as_ref();
    let cell = |text: Option<&str>| text.and_then(known).unwrap_or("-").to_owned();
    let follower = state.filter(|state| state.follows_cluster);
    let version = follower.map(|state| state.version).filter(|version| *version > 0);
    let condition = match follower {
        _ if router.silent_ms > 0 => format!("silent for {} s", router.silent_ms / 1_000),
        _ if is_lacking(router) => "no configuration".to_owned(),
        Some(state) if state.version_at_ms != present.map_or(0, |version| version.at_ms) => "other version".to_owned(),
        Some(_) | None => "connected".to_owned(),
    };
    vec![
        known(&router.url).unwrap_or(&router.name).to_owned(),
        cell(state.map(|state| state.host.as_str())),
        cell(state.map(|state| state.release.as_str())),
        cell(state.map(source)),
        cell(version.map(|version| version.to_string()).as_deref()),
        condition,
    ]
}

/// The value of the router's setting `follow`.
fn source(state: &RouterState) -> &'static str {
    if state.follows_cluster { "cluster" } else { "file" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_marks_a_router_that_is_silent_or_differs() {
        let present = Version {
            number: 2,
            at_ms: 20,
            author: String::new(),
        };
        let shown = |state: Option<(bool, u64)>, silent_ms| {
            let router = RouterStatus {
                name: "r".into(),
                url: "http://r".into(),
                state: state.map(|(follows_cluster, version)| RouterState {
                    host: "h".into(),
                    release: "1.0.0".into(),
                    follows_cluster,
                    version,
                    version_at_ms: version * 10,
                    ..RouterState::default()
                }),
                silent_ms,
            };
            row(&router, Some(&present)).join("|")
        };
        assert_eq!(shown(Some((true, 2)), 0), "http://r|h|1.0.0|cluster|2|connected");
        assert_eq!(
            shown(Some((true, 2)), 7_500),
            "http://r|h|1.0.0|cluster|2|silent for 7 s"
        );
        assert_eq!(shown(Some((true, 1)), 0), "http://r|h|1.0.0|cluster|1|other version");
        assert_eq!(shown(Some((true, 0)), 0), "http://r|h|1.0.0|cluster|-|no configuration");
        assert_eq!(shown(Some((false, 0)), 0), "http://r|h|1.0.0|file|-|connected");
        assert_eq!(shown(None, 0), "http://r|-|-|-|-|connected");
    }
}
