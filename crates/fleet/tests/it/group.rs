//! The ranks of a group have one wakeup and one clock.

use std::collections::VecDeque;

use cairn_fleet::Group;
use cairn_fleet::engine_model::{Completion, EngineModel, Micros, ModelConfig, Request, RequestId};

struct Rank(EngineModel);

impl AsMut<EngineModel> for Rank {
    fn as_mut(&mut self) -> &mut EngineModel {
        &mut self.0
    }
}

/// The times at which the last two of three ranks each end a request, if the group first hangs for the time `hang`.
fn ends(hang: Micros) -> Vec<(usize, Micros)> {
    let mut ranks = [(); 3].map(|()| Rank(EngineModel::new(ModelConfig::default()).unwrap()));
    let (mut group, mut outcomes) = (Group::new(1..3), VecDeque::new());
    group.set_hanging(Micros(0), true);
    for (rank, len) in [(1, 9), (2, 3)] {
        let request = Request::new(RequestId(1), vec![7; 100], Completion::Seeded { seed: 1, len });
        let submit = |model: &mut EngineModel, now| model.submit(now, request).unwrap();
        group.change(Micros(0), (&mut ranks, rank), &mut outcomes, submit);
    }
    while let Some(now) = group.next_wakeup() {
        group.set_hanging(now, now < hang);
        group.wake(now, &mut ranks, &mut outcomes);
    }
    let last = |(rank, outcome): (usize, cairn_fleet::engine_model::StepOutcome)| {
        let output = outcome.outputs.into_iter().find(|output| output.finish.is_some())?;
        Some((rank, output.at))
    };
    outcomes.into_iter().filter_map(last).collect()
}

#[test]
fn all_ranks_step_and_hang_with_their_group() {
    // A short hang lets both requests join the first step.
    let (short, hang) = (Micros::from_ms(10), Micros::from_ms(1_000));
    let usual = ends(short);
    assert_eq!(Vec::from_iter(usual.iter().map(|(rank, _)| *rank)), [2, 1]);
    let delayed = usual.iter().map(|(rank, at)| (*rank, at.plus(hang)));
    assert_eq!(ends(short.plus(hang)), Vec::from_iter(delayed));
}
