//! The slack of responses in frames.

use cairn_proto::v1;
use cairn_routing::{Harm, Micros, Slack};

pub(super) fn from_proto(slack: v1::ClassSlack) -> Slack {
    Slack {
        class: slack.class,
        harm: slack.harm.try_into().map(Harm).unwrap_or_default(),
        late: slack.late,
        is_borrowed: slack.is_borrowed,
        token: (slack.token_us > 0).then_some(Micros(slack.token_us.into())),
    }
}

pub(super) fn to_proto(slack: &Slack) -> v1::ClassSlack {
    v1::ClassSlack {
        class: slack.class,
        harm: numbers(slack.harm),
        late: slack.late,
        is_borrowed: slack.is_borrowed,
        token_us: slack
            .token
            .map_or(0, |token| u32::try_from(token.0).unwrap_or(u32::MAX)),
    }
}

fn numbers(harm: Harm) -> Vec<u32> {
    if harm == Harm::default() {
        Vec::new()
    } else {
        harm.0.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slack_survives_a_frame() {
        let sent = [10, -10].map(|class| Slack {
            class,
            harm: Harm([3; 11]),
            late: 7,
            is_borrowed: class < 0,
            token: Some(Micros(25_000)),
        });
        assert_eq!(sent.map(|slack| from_proto(to_proto(&slack))), sent);
    }
}
