//! The slack of responses in frames. Routers and index nodes of 0.4.0 know only the sum over all classes.

use cairn_proto::v1;
use cairn_routing::{Harm, Micros, Slack};

/// The slack of one worker. A `total` without classes counts for class 0.
pub(super) fn from_proto(total: Vec<u32>, classes: Vec<v1::ClassSlack>) -> Vec<Slack> {
    let unnamed = (classes.is_empty() && !total.is_empty()).then(|| v1::ClassSlack {
        harm: total,
        ..v1::ClassSlack::default()
    });
    let convert = |slack: v1::ClassSlack| Slack {
        class: slack.class,
        harm: slack.harm.try_into().map(Harm).unwrap_or_default(),
        late: slack.late,
        is_borrowed: slack.is_borrowed,
        token: (slack.token_us > 0).then_some(Micros(slack.token_us.into())),
    };
    classes.into_iter().chain(unnamed).map(convert).collect()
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

pub(super) fn total_harm(classes: &[Slack]) -> Vec<u32> {
    let add = |sum: Harm, slack: &Slack| sum.combine(&slack.harm, u32::saturating_add);
    numbers(classes.iter().fold(Harm::default(), add))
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
    fn slack_keeps_its_class_unless_an_earlier_release_drops_it() {
        let sent = [10, -10].map(|class| Slack {
            class,
            harm: Harm([3; 11]),
            late: 7,
            is_borrowed: class < 0,
            token: Some(Micros(25_000)),
        });
        assert_eq!(from_proto(total_harm(&sent), sent.iter().map(to_proto).collect()), sent);
        let summed = Slack {
            harm: Harm([6; 11]),
            ..Slack::default()
        };
        assert_eq!(from_proto(total_harm(&sent), Vec::new()), [summed]);
        assert_eq!(from_proto(Vec::new(), Vec::new()), []);
    }
}
