//! vLLM's `MooncakeConnector` returns no `kv_transfer_params`, so the router makes the parameters.
//!
//! Both requests get the same `transfer_id`. The decode request also names the prefill engine's bootstrap server, and the id under
//! which that server lists the prefill's rank. Other connectors ignore the `transfer_id` and return parameters of their own.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use cairn_net::security::names_link_local;
use http::uri::{Authority, Scheme};
use http::{HeaderMap, Method, Uri};
use serde::Deserialize;
use serde_json::json;

use crate::api::Endpoint;
use crate::body::EditPlan;
use crate::fleet::engine_request::EngineRequest;
use crate::fleet::own_requests::{self, NoResponse};
use crate::fleet::pool::Worker;
use crate::fleet::transfers::RankIds;
use crate::upstream::{Origin, Upstream};

/// The server is a thread of a process that runs the model.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// The transfer of one request.
pub(super) struct Transfer {
    prefill: Worker,
    /// Host and port of the bootstrap server.
    address: String,
    /// `None` while that server fails. With an id, the engine would keep blocks for minutes that nobody can fetch.
    id: Option<String>,
}

impl Transfer {
    /// `None` if the worker has no bootstrap address.
    pub(super) fn from(prefill: &Worker) -> Option<Self> {
        let new_id = || format!("xfer-{:032x}", rand::random::<u128>());
        Some(Self {
            address: prefill.spec.description.bootstrap.clone()?,
            prefill: prefill.clone(),
            id: (!prefill.engine.transfers.lacks_ids()).then(new_id),
        })
    }

    /// Completes the prefill request. The connector keeps the blocks only if `max_tokens` ends the output.
    pub(super) fn edit_prefill(&self, endpoint: Endpoint, edits: &mut EditPlan) {
        let Some(id) = &self.id else { return };
        let params = json!({"do_remote_decode": true, "do_remote_prefill": false, "transfer_id": id});
        edits.kv_transfer_params = Some(params.to_string());
        if endpoint.api().takes_extra_members {
            let members = [("ignore_eos", "true"), ("stop_token_ids", "[]")];
            edits.replaced.extend(members.map(|(key, json)| (key, json.to_owned())));
        }
    }

    /// `kv_transfer_params` of the decode request, or why there are none. The prefill engine has reused `cached` tokens.
    pub(super) async fn decode_params(self, upstream: Upstream, cached: Option<u64>) -> Result<String, String> {
        let failed = |why: &str| format!("its bootstrap server at {} can't be used: {why}", self.address);
        let Some(id) = &self.id else {
            // Later requests benefit, so this request doesn't wait.
            let error = failed("the last query has failed");
            tokio::spawn(async move { id_of(&self.prefill, &self.address, &upstream).await });
            return Err(error);
        };
        let engine_id = id_of(&self.prefill, &self.address, &upstream).await;
        let params = json!({
            "do_remote_decode": false,
            "do_remote_prefill": true,
            "transfer_id": id,
            "remote_bootstrap_addr": format!("http://{}", self.address),
            "remote_engine_id": engine_id.map_err(|why| failed(&why))?,
            // The decode engine reports this number to the client. Without the number, every transferred token counts
            // as cached.
            "remote_prefill_cached_tokens": cached.unwrap_or(0),
        });
        Ok(params.to_string())
    }
}

async fn id_of(worker: &Worker, address: &str, upstream: &Upstream) -> Result<String, String> {
    let query = async {
        let request = EngineRequest {
            origin: origin_of(address, worker.engine.origin.hostname())?,
            method: Method::GET,
            path: Uri::from_static("/query"),
            remove: Vec::new(),
            set: HeaderMap::new(),
            body: Bytes::new(),
        };
        match own_requests::send(upstream, request, QUERY_TIMEOUT).await {
            Ok((status, body)) if status.is_success() => parse_ids(&body),
            Ok((status, _)) => Err(format!("status {}", status.as_u16())),
            Err(NoResponse::Silence(why) | NoResponse::Refusal(why)) => Err(why),
        }
    };
    worker.engine.transfers.id_of(worker.spec.rank, query).await
}

/// A link-local address is only accepted as the engine's own, which an operator has allowed.
fn origin_of(address: &str, engine_host: &str) -> Result<Origin, String> {
    let authority = address.parse::<Authority>().ok();
    let authority = authority.filter(|parsed| parsed.port().is_some() && !address.contains('@'));
    let origin = authority.and_then(|parsed| Origin::with_path(Scheme::HTTP, parsed, ""));
    let origin = origin.ok_or("the address isn't HOST:PORT")?;
    if origin.hostname() != engine_host && names_link_local(origin.hostname()) {
        return Err("the address is link-local".into());
    }
    Ok(origin)
}

/// Reads the response of `GET /query`. The listed ranks belong to one API server.
fn parse_ids(body: &[u8]) -> RankIds {
    #[derive(Deserialize)]
    struct Rank {
        engine_id: String,
    }
    match serde_json::from_slice::<BTreeMap<u32, Rank>>(body) {
        Ok(ranks) if ranks.is_empty() => Err("it lists no rank".into()),
        Ok(ranks) => Ok(ranks
            .into_iter()
            .map(|(number, rank)| (number, rank.engine_id))
            .collect()),
        Err(_) => Err("its response isn't that of MooncakeConnector".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_list_of_ranks_gives_ids() {
        let two = br#"{"0":{"engine_id":"e_dp0","worker_addr":{"0":{"0":"tcp://a:1"}}},"1":{"engine_id":"e_dp1"}}"#;
        assert_eq!(parse_ids(two).unwrap()[&1], "e_dp1");
        for end in 0..two.len() {
            assert!(parse_ids(&two[..end]).is_err(), "{end}");
        }
        for other in [
            "{}",
            "[]",
            r#"{"0":{}}"#,
            r#"{"-1":{"engine_id":"e"}}"#,
            r#"{"detail":"Not Found"}"#,
        ] {
            assert!(parse_ids(other.as_bytes()).is_err(), "{other}");
        }
    }

    #[test]
    fn address_needs_a_host_and_a_port() {
        for (address, is_valid) in [
            ("127.0.0.1:8998", true),
            ("[::1]:8998", true),
            ("localhost", false),
            ("http://localhost:8998", false),
            ("user@localhost:8998", false),
        ] {
            assert_eq!(origin_of(address, "localhost").is_ok(), is_valid, "{address}");
        }
    }
}
