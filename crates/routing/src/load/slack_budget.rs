//! The SLOs that a request must respect on a worker: the SLOs of the same and of higher priority classes (ADR 26).

use crate::model::slack::{Harm, Slack};
use crate::units::Sequences;
use crate::{Load, Micros, Speeds};

/// Lower classes may fill this share of the time between an empty step and a TPOT SLO. The rest is for decode stalls,
/// and for further responses of the higher class.
const LOWER_SHARE: f64 = 0.5;
/// If even an empty step seems to miss the SLO, this share of a step stands in for that time. A router that has only
/// seen large batches overestimates the empty step, and needs smaller batches to learn better.
const LEAST_ROOM: f64 = 0.25;

/// The slack of the responses that a request must respect on a worker.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SlackBudget {
    /// The harm to responses of the request's class, and of higher classes.
    pub(crate) own_class: Harm,
    higher: Harm,
    has_higher: bool,
    /// [`Slack::late`] summed over the same and higher classes, and over the higher classes whose SLO is attainable.
    pub(crate) late: u32,
    higher_late: u32,
    /// The tightest SLO of higher classes that run on the worker, or are expected there.
    pace: Option<Micros>,
}

/// The misses that a delay counts as, by [`Slack::late`].
pub(crate) fn of_delay(late: u32, delay_us: f64) -> u32 {
    (f64::from(late) * delay_us * 1e-6) as u32
}

impl SlackBudget {
    /// `expected` has the classes and SLOs for which the worker reserves capacity.
    pub(crate) fn of<'a>(
        class: i32,
        running: impl Iterator<Item = &'a Slack>,
        expected: &[(i32, Micros)],
        speeds: &Speeds,
    ) -> Self {
        let higher = expected.iter().filter(|(theirs, _)| *theirs > class);
        let mut slack_budget = Self {
            pace: higher.map(|(_, token)| *token).min(),
            ..Self::default()
        };
        for slack in running.filter(|slack| slack.class >= class) {
            slack_budget.late = slack_budget.late.saturating_add(slack.late);
            if slack.class == class {
                slack_budget.own_class = slack_budget.own_class.combine(&slack.harm, u32::saturating_add);
                continue;
            }
            slack_budget.has_higher = true;
            slack_budget.higher = slack_budget.higher.combine(&slack.harm, u32::saturating_add);
            if let Some(token) = slack.token {
                // No wait helps a response whose SLO is below the time of an empty step.
                if token.0 > speeds.step_us.into() {
                    slack_budget.higher_late = slack_budget.higher_late.saturating_add(slack.late);
                }
                slack_budget.pace = Some(slack_budget.pace.map_or(token, |pace| pace.min(token)));
            }
        }
        slack_budget
    }

    /// The total harm to the same and higher classes.
    pub(crate) fn harm(&self) -> Harm {
        match self.has_higher {
            true => self.own_class.combine(&self.higher, u32::saturating_add),
            false => self.own_class,
        }
    }

    /// Whether a stall would put a response of a higher class at risk, or delay such a response that is already late.
    pub(crate) fn stalls_higher_class(&self, stall_us: u64) -> bool {
        self.has_higher && (self.higher.of_stall(stall_us) > 0 || of_delay(self.higher_late, stall_us as f64) > 0)
    }

    /// Whether further sequences, with `context` tokens in all, would take the time that higher classes need in each step.
    pub(crate) fn crowds_higher_class(&self, load: &Load, speeds: &Speeds, added: Sequences, context: u32) -> bool {
        if load.in_flight() == 0 {
            return false;
        }
        self.pace.is_some_and(|pace| {
            let [own, others] = [load.own, load.others].map(|all| all.context_tokens + all.coming_tokens);
            let sequences = f64::from(load.in_flight() + added.get());
            let context = own + others + u64::from(context);
            let room_us = match pace.0.saturating_sub(speeds.step_us.into()) {
                0 => LEAST_ROOM * f64::from(speeds.step_us),
                room_us => room_us as f64,
            };
            let experts_us = speeds.experts_us(f64::from(load.group.in_flight + added.get()));
            speeds.batch_us(sequences, context as f64) + experts_us > LOWER_SHARE * room_us
        })
    }
}
