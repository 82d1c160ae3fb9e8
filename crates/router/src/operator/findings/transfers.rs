//! Finds decode engines that keep KV blocks which nobody fetches.

use super::list::{Findings, WARNING};
use crate::fleet::pool::Worker;

pub(super) fn check(worker: &Worker, findings: &mut Findings) {
    if worker.spec.rank == 0 && worker.engine.transfers.pins_blocks() {
        findings.add(
            WARNING,
            "blocks_pinned",
            "it keeps the KV blocks of finished requests for minutes, and stops serving when they fill its cache",
            "remove bidirectional_kv_xfer from the kv_connector_extra_config of the decode engines",
        );
    }
}
