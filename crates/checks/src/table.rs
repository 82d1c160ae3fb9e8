//! The table of all checks. It is one file, however long, so that there is one place to look.

use std::time::Duration;

use cairn_misses::{Cause, thresholds as misses};
use cairn_routing::{Contradictions, Micros, thresholds as routing};

use crate::entry::checks;
use crate::thresholds as limit;

checks! {
    Doctor "Index nodes" {
        NoLeader = "no_leader" [Error] {
            meaning: "No index node leads, so nothing is written. Routers decide by their last view.",
            remedy: "Start the index nodes that are down. A majority must run.",
        }
        IndexMember = "index_member" [Error] {
            meaning: "An index node can't be reached, has lost its data, has stopped, still waits for other nodes, or is no member any more.",
            remedy: "Read its log, and start it again or [replace it](maintenance.md#replace-a-node). Stop a node that is no member.",
        }
        IndexDiffers = "index_differs" [Error] {
            meaning: "Index nodes have different contents after the same log entry.",
            remedy: "Stop the node that differs from the majority, move its `data_dir` away, and start it again.",
        }
        DiskAlarm = "disk_alarm" [Error] {
            meaning: "An index node accepts no writes, because it lacks disk space.",
            remedy: "Free some space, or raise `disk_quota_mib`.",
        }
        IndexStarved = "index_starved" [Warning] {
            meaning: "An index node doesn't get the CPU. Its pauses cause elections, and nothing is written during an election.",
            threshold: format!("{} recent elections followed pauses of the node.", limit::STARVED_ELECTIONS_MIN),
            remedy: "Reserve CPU for the node and set no CPU limit, or move it to another host. Check that its host doesn't swap.",
        }
        IndexLearner = "index_learner" [Warning] {
            meaning: "An index node doesn't vote yet, so the index survives fewer failures.",
            remedy: "Wait until it has caught up. If it never votes, add it with `cairn members add`.",
        }
        IndexBehind = "index_behind" [Warning] {
            meaning: "An index node is behind the others, so its routers decide by old data.",
            threshold: format!("It lacks more than {} log entries.", limit::ENTRIES_BEHIND_MAX),
            remedy: "Check its CPU, disk and network.",
        }
        FeatureLevel = "feature_level" [Note] {
            meaning: "The cluster doesn't use its newest features, because some processes run an older release or can't be reached.",
            remedy: "[Upgrade](upgrade.md) or start those processes.",
        }
    }

    Doctor "Routers and agents" {
        ApiKey = "api_key" [Error] {
            meaning: "A router has no API key for an engine that needs one, so the engine gets no requests.",
            remedy: "Set `engine_api_key_file` in the router's configuration.",
        }
        RouterView = "router_view" [Error, Warning] {
            meaning: "It is an error if a router's view differs from the index: the router follows another cluster, or hasn't noticed a restore. \
                It is a warning if a router has lost the index, and decides by its last view.",
            threshold: format!("For the warning, the view is older than {}.", millis(limit::VIEW_AGE_MS_MAX)),
            remedy: "List all index nodes in the router's `index`, and check that it reaches them. If its view still differs, restart the router.",
        }
        RoutersDiffer = "routers_differ" [Error] {
            meaning: "Routers of one cluster have different tenants, keys, pools or queue settings. So a key may work at only some of them.",
            remedy: "Let all routers follow the cluster, and run [`cairn apply`](apply.md). Or give all routers the same files.",
        }
        RouterTokens = "router_tokens" [Warning] {
            meaning: "A router's token ids differ from those of the engines. It requests the ids of each prompt from an engine, or follows \
                conversations by their content.",
            remedy: "Give the router's `[[pool]]` the engines' `tokenizer` and the settings of their [chat template](tokens.md#chat-templates).",
        }
        RouterTokenizer = "router_tokenizer" [Warning, Note] {
            meaning: "A router has no tokenizer for a pool. It requests the token ids of each new prompt from an engine, or follows \
                conversations by their content. This is a note while the tokenizer is still loading.",
            remedy: "Set `tokenizer` under `[[pool]]` to a directory with the model's `tokenizer.json`. After the note, run `cairn doctor` again.",
        }
        AgentSilent = "agent_silent" [Error, Warning] {
            meaning: "An agent has no connection to the index, or doesn't report an engine any more. For a store, this is a warning.",
            remedy: "Start the agent, and check `index` and the tokens under `[security]` in its configuration.",
        }
        NotRegistered = "not_registered" [Error] {
            meaning: "An agent can't register an engine, or the index rejects the engine.",
            remedy: "Correct the named cause in the engine's flags, or under `[[engine]]` in the agent's configuration.",
        }
        AgentLimit = "agent_limit" [Warning] {
            meaning: "An agent has reached a limit, and leaves out some blocks of an engine or some chunks of a store.",
            remedy: "For an engine, raise `max_queued_bytes` under `[limits]`. For a store, use a larger chunk size in LMCache, or several stores.",
        }
    }

    Doctor "Engines" {
        Unreachable = "unreachable" [Error] {
            meaning: "An engine doesn't respond to its agent, or to `cairn doctor`.",
            remedy: "Start the engine and read its log, or remove it from the agent's configuration.",
        }
        ProbeFailed = "probe_failed" [Error] {
            meaning: "An engine doesn't serve the short prompt of `--probe`.",
            remedy: "Read the engine's log.",
        }
        EngineVersion = "engine_version" [Warning] {
            meaning: "An engine's release is too old: it publishes no KV events that Cairn can read.",
            remedy: "Install a [supported release](engines.md).",
        }
        MissingMetric = "missing_metric" [Warning] {
            meaning: "An engine lacks metrics that Cairn reads, so its load is estimated.",
            remedy: "Start the engine with its metrics enabled. The finding names the flag.",
        }
        GenericServer = "generic_server" [Note] {
            meaning: "An OpenAI-compatible server belongs to no known family, so it is [routed by request history](connect.md#other-servers).",
            remedy: "If the server is a proxy for engines that Cairn knows, name those engines instead.",
        }
        UntestedEngine = "untested_engine" [Note] {
            meaning: "Cairn has run only against a mock of [this engine](engines.md#tensorrt-llm).",
            remedy: "Run `cairn doctor --probe`, and compare Cairn with your present router before you rely on it.",
        }
        PoolingModel = "pooling_model" [Note] {
            meaning: "An engine has neither a prefix cache nor KV events, so it counts as an embedding model.",
            remedy: "If the engine generates text, run `cairn doctor` again after its first request.",
        }
    }

    Doctor "KV events" {
        EventsOff = "events_off" [Warning, Note] {
            meaning: "An engine publishes no KV events, or its agent doesn't read them, so its cache is estimated. This is a note if the engine \
                isn't registered, and doesn't say whether it publishes them.",
            remedy: "Start the engine with [the flags for KV events](connect.md), and check `events` under the agent's `[[engine]]`.",
        }
        ReplayOff = "replay_off" [Warning] {
            meaning: "An engine has no replay socket, so blocks whose events are lost stay unknown.",
            remedy: "Add a `replay_endpoint` to the engine's settings for KV events.",
        }
        EventsPort = "events_port" [Warning] {
            meaning: "An engine publishes its KV events at another port than its agent reads.",
            remedy: "Remove `events` under the agent's `[[engine]]`, so that the agent asks the engine, or correct its `endpoint`.",
        }
        EventsTopic = "events_topic" [Warning] {
            meaning: "An engine that connects to its agent publishes with another topic than the agent expects.",
            remedy: "Correct the `topic` in `events` under the agent's `[[engine]]`.",
        }
        EventsIpv6 = "events_ipv6" [Warning] {
            meaning: "No KV events arrive, because the engine has an IPv6 address, and on a fixed port it listens only on IPv4.",
            remedy: "Use the [settings for IPv6](connect.md#ipv6).",
        }
        EventsLost = "events_lost" [Warning] {
            meaning: "An agent has no connection to an engine's event socket.",
            remedy: "Let the engine publish at `tcp://*:PORT`, and check that the agent reaches that port.",
        }
        SilentRank = "silent_rank" [Warning] {
            meaning: "A data-parallel rank computes prompts, but none of its KV events arrive.",
            remedy: "Open the rank's event port to the agent. If the ranks run on several hosts, name them in `rank_hosts` under `[[engine]]`.",
        }
        EventsGap = "events_gap" [Note] {
            meaning: "KV events were lost. The agent [learns the cache](engines.md#kv-events) from the tokens that the engine reuses.",
            remedy: "Let the engine report cached tokens, give it a replay socket, and start the agent before the engine.",
        }
        EstimatedCache = "estimated_cache" [Note] {
            meaning: "An engine's hits [may be shorter than predicted](engines.md#when-hits-arent-exact), or the index may lack chunks of a store.",
            remedy: "Nothing needs to change.",
        }
    }

    Doctor "Prefix caches" {
        PrefixCachingOff = "prefix_caching_off" [Warning] {
            meaning: "An engine's prefix caching is off, so it computes every prompt completely. Decode engines aren't reported.",
            remedy: "Start the engine with prefix caching.",
        }
        CacheUnused = "cache_unused" [Warning] {
            meaning: "An engine computed the prompt of `--probe` again, although it had just served it.",
            remedy: "Check that prefix caching is on, and that the KV cache isn't full.",
        }
        CacheReportOff = "cache_report_off" [Warning] {
            meaning: "An engine's response to `--probe` doesn't report cached tokens, so routers can't notice wrong predictions.",
            remedy: "Start the engine with the flag that the finding names.",
        }
        BlockSize = "block_size" [Warning] {
            meaning: "An engine has another block size than most of its pool, or the routers' block size doesn't fit that of the engines.",
            remedy: "Give all engines of the pool the same block size. For the routers, set `block_size` under the agents' `[[engine]]`.",
        }
        PoolMismatch = "pool_mismatch" [Warning] {
            meaning: "An engine's block size, tokenizer or block hashes don't match its pool.",
            remedy: "Give the engine the settings of the others, or another `pool` under the agent's `[[engine]]`.",
        }
        BlockHashes = "block_hashes" [Warning, Note] {
            meaning: "The engines of a pool hash blocks with different algorithms, or with one that each process seeds at random. A shared \
                store can't serve them all. This is a note while no engine of the pool has blocks in a shared store.",
            remedy: "Start all engines of the pool with the same `--prefix-caching-hash-algo` and `PYTHONHASHSEED`.",
        }
        HashSeed = "hash_seed" [Warning, Note] {
            meaning: "`--probe` shows that an engine has another hash seed than most of its pool, so a shared store can't serve them all. \
                This is a note while no engine of the pool has blocks in a shared store.",
            remedy: "Start all engines of the pool with the same `PYTHONHASHSEED`.",
        }
        Tokenizer = "tokenizer" [Warning] {
            meaning: "An engine makes other token ids of a text than most of its pool, so cached prefixes aren't found.",
            remedy: "Start all engines of the pool with the same tokenizer.",
        }
        ChatTemplate = "chat_template" [Warning] {
            meaning: "An engine makes other token ids of a chat than most of its pool, so cached prefixes aren't found.",
            remedy: "Start all engines of the pool with the same `--chat-template` and `--default-chat-template-kwargs`.",
        }
        ContentFormat = "content_format" [Warning] {
            meaning: "An engine makes other token ids of a message with several parts than most of its pool, so cached prefixes aren't found.",
            remedy: "Start all engines of the pool with the same chat template and content format.",
        }
        ToolOptions = "tool_options" [Warning] {
            meaning: "An engine makes other token ids of a chat with tools than most of its pool, so cached prefixes aren't found.",
            remedy: "Start all engines of the pool with the same chat template and the same flags for tools.",
        }
    }

    Doctor "Directories and stores" {
        Directory = "directory" [Error, Warning] {
            meaning: "It is an error if a [directory](tiering.md#a-directory) hangs, or if its agent can't use it, because the directory may \
                then grow without a limit. It is a warning if the directory lacks space, was above its size, is watched or swept badly, or \
                gives other cache hits than routers [credit](tiering.md#credit).",
            remedy: "The finding has a remedy for each cause. If the agent is denied access, set the [permissions](tiering.md#permissions).",
        }
        DirectoryRevision = "directory_revision" [Error] {
            meaning: "Nothing names the weights of an engine with a directory, so only one run of that engine uses its files. Or its \
                folder has the files of other weights, which give wrong answers to requests that bypass the routers.",
            remedy: "Give each [revision](tiering.md#revisions) a name, and let its engines write to an empty `POOL/REVISION` in the directory.",
        }
        DirectoryOwner = "directory_owner" [Warning] {
            meaning: "No known engine owns some files of a directory, so routers don't credit them.",
            remedy: "Give each [revision](tiering.md#revisions) a name, and let its engines write to an empty `POOL/REVISION` in the directory.",
        }
        DirectoryUnused = "directory_unused" [Warning] {
            meaning: "An engine has cached prompts, but its directory has no KV file. If it writes to another directory, nothing limits that one.",
            threshold: format!("The engine has cached at least {} blocks.", limit::WRITER_BLOCKS_MIN),
            remedy: "Set vLLM's `root_dir` or SGLang's `file_storage_path` to `POOL/REVISION` in the [directory](tiering.md#a-directory).",
        }
        StoreUnreachable = "store_unreachable" [Warning] {
            meaning: "An agent can't follow or report a [store](lmcache.md#states-of-a-store), or is still listing its keys.",
            remedy: "Check that the store runs, and check `[[store]]` in the agent's configuration. `--agent HOST:PORT` shows the agent's error.",
        }
        StoreEvents = "store_events" [Warning, Note] {
            meaning: "Keys of a store have changed without events, so the index learns of changes late. This is a note if the store hides its \
                settings, and not every node has sent an event yet.",
            remedy: "Set `notify-keyspace-events` to `E$gxe` on every node of the store.",
        }
        StoreChunks = "store_chunks" [Warning] {
            meaning: "A store's chunks have other names than routers compute, so routers never credit them.",
            remedy: "Put LMCache's chunk size, hash algorithm and seed into `chunks` under the agent's `[[store]]`, or into the index nodes' \
                `lmcache_chunks`.",
        }
        StoreModel = "store_model" [Note] {
            meaning: "A store has chunks of a model that no engine of its agent serves, so the agent leaves them out.",
            remedy: "Follow the store with an agent of that model's engines, or set `pool` under `[[store]]`.",
        }
        TierRespUrl = "tier_resp_url" [Error] {
            meaning: "Engines use `cairn tier` through LMCache's `resp://` or `valkey://`. These clients can load or store wrong \
                bytes, so the tier stores and finds nothing for them.",
            remedy: "Use LMCache's multiprocess server with [the adapter `valkey`](lmcache.md#other-clients-of-lmcache), or vLLM's own offloading.",
        }
        TierRespAdapter = "tier_resp_adapter" [Warning] {
            meaning: "LMCache's server uses `cairn tier` through its adapter `resp`, which doesn't reconnect after a restart of the tier.",
            remedy: "Use [the adapter `valkey`](lmcache.md#other-clients-of-lmcache), or vLLM's own offloading.",
        }
    }

    Doctor "Pods" {
        Kubernetes = "kubernetes" [Warning] {
            meaning: "An agent can't read what it needs from the Kubernetes API.",
            remedy: "Correct the agent's `[kubernetes]`, or the rights of its service account.",
        }
        NoPod = "no_pod" [Warning] {
            meaning: "An agent finds no Pod with an engine, and the index has no worker at all.",
            remedy: "Name the engines' labels in `kubernetes.selectors` (`engines.selectors` in the chart), or check the selector of their \
                `InferencePool`.",
        }
        DeletionCost = "deletion_cost" [Warning] {
            meaning: "An agent can't set the deletion cost of Pods, so a scale-down doesn't spare the most useful caches.",
            remedy: "Give the agent the right to patch Pods, or switch `kubernetes.deletion_cost` off.",
        }
        Pod = "pod" [Note] {
            meaning: "A Pod is ready, but its agent can't use it, or can't use all of it.",
            remedy: "Correct the named cause in the Pod, or in the agent's `[kubernetes]`.",
        }
    }

    Doctor "Hosts and configuration" {
        Certificate = "certificate" [Error] {
            meaning: "A server's certificate has expired, or expires soon. Others then reject connections to the server.",
            threshold: format!("Less than {} days are left.", limit::CERTIFICATE_DAYS_MIN),
            remedy: "Write a new certificate and its key to `tls_cert_file` and `tls_key_file`. No restart is needed.",
        }
        ClockSkew = "clock_skew" [Warning] {
            meaning: "A host's clock differs from the others. Load reports can then be ignored, and certificates can count as expired.",
            threshold: format!("The clock is at least {} s from the median of all clocks.", limit::CLOCK_SKEW_S_MIN),
            remedy: "Synchronize the clock with chrony or ntpd.",
        }
        Configuration = "configuration" [Warning, Note] {
            meaning: "A process runs although one of its [settings](configuration.md) is wrong, or a saved change isn't in effect. This is a \
                note if the setting costs nothing at the moment.",
            remedy: "The finding names the setting and its remedy.",
        }
    }

    Router "Requests and SLOs" {
        FailedRequests = "failed_requests" [Error] {
            meaning: "A router's responses fail, or break off before their end.",
            threshold: format!(
                "At least {} responses, and {} % of all, failed in the last {}.",
                limit::FAILED_RESPONSES_MIN, limit::FAILED_RESPONSES_PERCENT_MIN, time(limit::RESPONSES_JUDGED_FOR)
            ),
            remedy: "Open a failed request in the console, or with `cairn explain --request`. `cairn_router_refused_total` counts the router's own rejections by cause.",
        }
        NoEngine = "no_engine" [Error, Note] {
            meaning: "A known model has no engine that can serve. This is a note if the model may be retired or scaled to zero. \
                `cairn doctor` also reports a fleet without any engine.",
            remedy: "Start or wake an engine, check its agent, or end a drain. `cairn retire` forgets a model.",
        }
        Quarantined = "quarantined" [Error] {
            meaning: "A request [kills engines](failures.md#requests-that-kill-engines), so routers reject it for `quarantine_ms`.",
            remedy: "Read the logs of those engines, and have the client change the request.",
        }
        Queue = "queue" [Warning, Note] {
            meaning: "Requests wait for a long time in the [router's queue](queue.md). This is a note if they can still meet their TTFT SLO, \
                or are batch work.",
            threshold: format!("A request has waited for {}.", time(limit::NOTABLE_WAIT)),
            remedy: "Unless this is a burst, add engines. The finding says how many are missing.",
        }
        SlosMissed = "slos_missed" [Warning] {
            meaning: "A pool's [SLO attainment](targets.md) at this router is below `target_share`. The metric counts this finding as a note, \
                because missed SLOs have their own alert.",
            threshold: format!(
                "At least {} requests missed their SLOs in the last {}.",
                limit::MISSED_SLOS_MIN, time(limit::RESPONSES_JUDGED_FOR)
            ),
            remedy: "The finding says whether engines are missing, or an SLO is out of reach. Otherwise [find a missed SLO](tracing.md#find-a-missed-slo).",
        }
        Deadline = "deadline" [Warning] {
            meaning: "Requests get status 429, because their first tokens would miss a [deadline](queue.md#deadlines-and-limits).",
            threshold: format!(
                "`queue.deadline_ms` is set, and at least {} requests, and {} % of all, were rejected for a deadline in the last {}.",
                limit::FAILED_RESPONSES_MIN, limit::FAILED_RESPONSES_PERCENT_MIN, time(limit::RESPONSES_JUDGED_FOR)
            ),
            remedy: "Raise `queue.deadline_ms`, which is in milliseconds. Add engines if they are busy.",
        }
        ShareExceeded = "share_exceeded" [Warning] {
            meaning: "A class or tenant has recently got status 429, because it [keeps too many requests open](queue.md#shares-of-a-routers-limits).",
            remedy: "Have that client keep fewer requests open, or raise the limit that the finding names.",
        }
        Headroom = "headroom" [Warning] {
            meaning: "A pool has priority classes and a TTFT SLO, but some of its workers have no agent. Lower classes can fill the KV memory \
                of these workers, and leave no headroom for higher classes.",
            remedy: "Run an index and agents, for example with `cairn up`.",
        }
        OtherTraffic = "other_traffic" [Warning] {
            meaning: "A pool misses its SLOs while [requests bypass Cairn](troubleshooting.md#other-traffic-on-the-engines).",
            threshold: format!(
                "Such requests are at least {} % of those on the engines, at least {} of a router's recent requests missed their SLOs, and SLO \
                attainment is below `queue.target_share`.",
                limit::OTHER_TRAFFIC_PERCENT_MIN, limit::OTHER_TRAFFIC_MISSES_MIN
            ),
            remedy: "Send all traffic through Cairn. To keep your present router, [pass the traffic through](switching.md#2-pass-through) to it.",
        }
        PrefillExceedsSlo = "prefill_exceeds_slo" [Note] {
            meaning: "The prefill alone takes longer than the TTFT SLO, so more engines wouldn't help.",
            threshold: format!(
                "This holds for at least {} recent requests of a class and tenant, and for {} % of them.",
                limit::LONG_PROMPTS_MIN, limit::LONG_PROMPTS_PERCENT_MIN
            ),
            remedy: "Shorten the prompts, let them hit the caches, or raise the SLO.",
        }
        ModelUnfit = "model_unfit" [Note] {
            meaning: "The [predicted times](model.md#how-well-it-fits) of a pool are far off, so routers choose workers and apply deadlines \
                imprecisely.",
            threshold: format!(
                "Most of the last {} predictions were wrong by a factor of {}, and by more than {} ms.",
                routing::PREDICTIONS_KEPT, routing::FAR_OFF, routing::PREDICTION_NOISE_US / 1e3
            ),
            remedy: "Look for clients that bypass the routers, engines without an agent, and hosts that lack CPU time.",
        }
        Paused = "paused" [Note] {
            meaning: "All engines of a pool are paused, so its requests wait.",
            remedy: "Nothing needs to change while the engines' weights are being updated. Otherwise, resume the engines or read their logs.",
        }
        PriorityIgnored = "priority_ignored" [Note] {
            meaning: "At `/v1/responses`, SGLang [ignores priority classes](queue.md#the-engines-priority). Only the router's queue follows them.",
            remedy: "If clients use that path, give the engines the flag that the finding names.",
        }
        MessagesPriority = "messages_priority" [Note] {
            meaning: "At `/v1/messages`, SGLang follows priority classes only if [an environment variable](queue.md#the-engines-priority) is \
                set. Routers can't see whether it is set.",
            remedy: "If clients use that path, start the engines with that variable.",
        }
    }

    Router "Sick engines" {
        HealthCheck = "health_check" [Error, Warning] {
            meaning: "An engine [fails its health checks](failures.md#sick-engines). This is only a warning if the engine still serves \
                requests, or if it is a new engine of a training job.",
            remedy: READ_LOG,
        }
        EnginesLost = "engines_lost" [Warning] {
            meaning: "The index has removed engines whose agent had fallen silent, and nobody had drained them.",
            threshold: format!("It is reported for {}, or until the pool has its former size.", time(limit::LOST_ENGINES_REPORTED_FOR)),
            remedy: "Start the agent and its engines. To remove a host on purpose, [drain it](maintenance.md#restart-or-remove-an-engine) first.",
        }
        Frozen = "frozen" [Error] {
            meaning: "An engine answers nothing at all, so the router has given up its requests.",
            threshold: "The engine has been silent for the router's `frozen_after_ms`.",
            remedy: READ_LOG,
        }
        Stalled = "stalled" [Error] {
            meaning: "An engine accepts requests and makes no progress. Routers avoid it until it answers a probe.",
            threshold: format!(
                "It has been silent for at least {}, plus {} times its longest step.",
                micros(routing::SILENCE_MAX), routing::STEPS_ALLOWED
            ),
            remedy: READ_LOG,
        }
        Failing = "failing" [Error] {
            meaning: "An engine fails requests, and [the requests aren't the cause](failures.md#whose-fault-a-failure-is).",
            threshold: format!(
                "At least {} of its last {} requests failed, and a failure was proven to be its fault in the last {}.",
                routing::FREQUENT_FAULTS, routing::FAULTS_AMONG, micros(routing::FAULTS_REPORTED_FOR)
            ),
            remedy: READ_LOG,
        }
        Slow = "slow" [Warning] {
            meaning: "An engine is much slower than the others, so routers avoid it.",
            threshold: format!("It takes at least {} times as long as the other engines for the same batch.", routing::SLOW_FROM),
            remedy: "Check the clocks and the temperature of its GPUs, and what else runs on its host.",
        }
        Overloaded = "overloaded" [Warning] {
            meaning: "An engine rejects requests because its queue is full.",
            threshold: format!("It has rejected a request in about the last {}.", micros(routing::FAULTS_REPORTED_FOR)),
            remedy: "Raise the engine's limit of waiting requests, or add engines.",
        }
        CutsResponses = "cuts_responses" [Note] {
            meaning: "An engine's responses break off.",
            threshold: format!(
                "At least {} of its last {} responses broke off, one of them in the last {}.",
                limit::CUTS_MIN, limit::CUTS_AMONG, time(limit::CUTS_REPORTED_FOR)
            ),
            remedy: "Read the engine's log, and check the time limits of any proxy in front of it.",
        }
        EditRefused = "edit_refused" [Error, Warning] {
            meaning: "An engine [rejects something](failures.md#edits-that-an-engine-refuses) that the router adds to requests. This is an \
                error if it rejects the salt that keeps tenants apart.",
            remedy: "Upgrade the engine, or change the setting that the finding names.",
        }
        ContinuationFails = "continuation_fails" [Warning] {
            meaning: "Broken streams aren't continued, because the next engine doesn't take their token ids.",
            threshold: feature_fails(),
            remedy: "Start vLLM 0.36 and later with `--enable-prompt-token-ids`.",
        }
        HandOverFails = "hand_over_fails" [Warning] {
            meaning: "Conversations can't be copied to other engines, so they lose their caches in a drain.",
            threshold: feature_fails(),
            remedy: "Read the logs of the engines that aren't draining.",
        }
    }

    Router "Cache hits" {
        SaltIgnored = "salt_ignored" [Error] {
            meaning: "Requests don't reach some engines, because these [ignore `cache_salt`](engines.md#cache-salts) there, and may share \
                a store or a folder with other weights. Or an engine hasn't reported the settings or weights that its salt depends on. \
                Without another engine, the requests are rejected.",
            threshold: format!(
                "Such a request arrived in the last {}. A missing report counts at once.",
                time(limit::IGNORED_SALT_REPORTED_FOR)
            ),
            remedy: "Give each [revision](engines.md#revisions) a store or a folder of its own, or upgrade the engines. \
                For a missing report, let the router reach the route that the finding names, or run an agent for the engine.",
        }
        Prediction = "prediction" [Warning] {
            meaning: "The cache hits that a worker reports keep contradicting the index.",
            threshold: format!(
                "{} of its last {} cache hits differed from the prediction. With a store that the index doesn't list, only shorter hits count.",
                routing::MISPREDICTED_FROM, Contradictions::HITS
            ),
            remedy: "If hits are shorter than predicted, check that prefix caching is on and that no KV events are lost. If they are longer, \
                check that the router has the engine's tokenizer, and that all caches publish KV events. For a store that can't, \
                set `unindexed_store = true` in the agent's `[[engine]]`.",
        }
        CacheGroups = "cache_groups" [Note] {
            meaning: "An engine has a [cache group](engines.md#cache-groups) of an unknown kind, or its cache hits can end in the middle of \
                one of the pool's blocks, where routers don't see them.",
            remedy: "If hits end in the middle of a block, set the agents' `block_size` to a divisor of the engine's block size and of its \
                `--prefix-match-unit`.",
        }
        CacheSize = "cache_size" [Note] {
            meaning: "An engine's KV events contradict the [size that it reports](engines.md#size-of-the-cache) for its cache. Routers follow \
                the events.",
            remedy: "Nothing needs to change.",
        }
        LostHitsSystemPrompt = "lost_hits_system_prompt" [Warning] {
            meaning: lost_hits(Cause::SystemPrompt),
            threshold: large_loss(),
            remedy: sentence(Cause::SystemPrompt.remedy()),
        }
        LostHitsTools = "lost_hits_tools" [Warning] {
            meaning: lost_hits(Cause::Tools),
            threshold: large_loss(),
            remedy: sentence(Cause::Tools.remedy()),
        }
        LostHitsToolsOrder = "lost_hits_tools_order" [Warning] {
            meaning: lost_hits(Cause::ToolsOrder),
            threshold: large_loss(),
            remedy: sentence(Cause::ToolsOrder.remedy()),
        }
        LostHitsHistory = "lost_hits_history" [Warning] {
            meaning: lost_hits(Cause::History),
            threshold: large_loss(),
            remedy: sentence(Cause::History.remedy()),
        }
        LostHitsSettings = "lost_hits_settings" [Warning] {
            meaning: lost_hits(Cause::Settings),
            threshold: large_loss(),
            remedy: sentence(Cause::Settings.remedy()),
        }
        LostHitsTemplate = "lost_hits_template" [Warning] {
            meaning: lost_hits(Cause::Template),
            threshold: large_loss(),
            remedy: sentence(Cause::Template.remedy()),
        }
    }

    Router "Revisions and adapters" {
        WeightsUnnamed = "weights_unnamed" [Error] {
            meaning: "Engines have a store or a directory, but nothing names their weights. So each run of an engine gets \
                [a salt of its own](engines.md#revisions-in-a-store). The store then shares nothing, and passed requests have no cache hits.",
            remedy: "Name the weights in `revision` under `[[engine]]`, in the Pods' label `cairn/revision`, or with `cairn up --revision`.",
        }
        RevisionWorse = "revision_worse" [Warning, Note] {
            meaning: "A revision is [slower or fails more often](troubleshooting.md#compare-revisions) than another. If the revision is only \
                slower, this is a note, unless it is replacing the faster revision or makes the pool miss its SLOs.",
            threshold: format!(
                "It takes {} times as long for equal work. Or it fails significantly more often: at least {:.0} % of its requests, and {} times \
                the other revision's share.",
                limit::REVISION_SLOWER_FROM, 100.0 * limit::REVISION_FAILED_SHARE_MIN, limit::REVISION_FAILED_MULTIPLE_MIN
            ),
            remedy: "Pause the revision's rollout or roll it back, unless slower GPUs explain the difference.",
        }
        MixedLimits = "mixed_limits" [Note] {
            meaning: "The engines of a pool differ in `max_model_len`, so only some of them get long requests.",
            remedy: "If that isn't intended, start all engines with the same limit.",
        }
        MixedTokens = "mixed_tokens" [Note] {
            meaning: "The engines of a pool differ in tokenizer or chat template, so routers tokenize each prompt several times.",
            remedy: "Unless a rolling update is running, start all engines with the same tokenizer and chat template.",
        }
        AdapterVersions = "adapter_versions" [Warning] {
            meaning: "Engines have loaded an adapter of the same name from different paths, so only some of them get its requests.",
            threshold: format!("The paths still differ {} after the last change.", millis(limit::ADAPTER_UPDATE_MS)),
            remedy: "Unless a rolling update is running, unload the adapter through a router, and load the right version there.",
        }
        AdapterMissing = "adapter_missing" [Warning] {
            meaning: "An engine lacks an adapter, and the router can't load it there.",
            remedy: "Correct the cause that the finding names, or unload the adapter through a router.",
        }
        AdapterSlots = "adapter_slots" [Warning] {
            meaning: "Requests wait for a free adapter slot.",
            remedy: "Raise vLLM's `--max-loras` or SGLang's `--max-device-loras`, or add engines.",
        }
    }

    Router "P/D disaggregation" {
        NoDecodeEngine = "no_decode_engine" [Error, Warning] {
            meaning: "A pool has only prefill engines left. vLLM's prefill engines then serve whole requests slowly, and this is a warning. \
                SGLang's prefill engines serve no requests, and this is an error.",
            remedy: "Start a decode engine, or end a drain.",
        }
        NoPrefillEngine = "no_prefill_engine" [Error] {
            meaning: "A pool has only decode engines left, and they can't compute prompts, so its requests get status 503.",
            remedy: "Start a prefill engine, or end a drain.",
        }
        PathBroken = "path_broken" [Error] {
            meaning: "KV transfers fail [on some paths](disaggregation.md#failures).",
            threshold: bad_path(),
            remedy: "Check the network cards, the firewall, and the addresses of the KV connectors. Across hosts, vLLM with NIXL needs \
                [`VLLM_NIXL_SIDE_CHANNEL_HOST`](disaggregation.md#start-the-engines).",
        }
        PathSlow = "path_slow" [Warning] {
            meaning: "KV transfers [on some paths](disaggregation.md#failures) take much longer than usual, or as long as a prefill. A \
                transfer that takes as long as a prefill may have failed without an error.",
            threshold: bad_path(),
            remedy: "Look for failed KV loads in the decode engines' logs, and check that transfers use RDMA. Across hosts, vLLM \
                with NIXL needs [`VLLM_NIXL_SIDE_CHANNEL_HOST`](disaggregation.md#start-the-engines).",
        }
        TransferFails = "transfer_fails" [Warning] {
            meaning: "Prefill engines return no KV, or tell decode engines on other hosts to fetch it from `localhost`. So prompts are \
                computed twice. One request is enough to show the wrong address.",
            threshold: feature_fails(),
            remedy: "Start the prefill engines with a KV connector. Set [`VLLM_NIXL_SIDE_CHANNEL_HOST`](disaggregation.md#start-the-engines) \
                for NIXL, and `bootstrap` for `MooncakeConnector`. Or set `disaggregation = false`.",
        }
        BlocksPinned = "blocks_pinned" [Warning] {
            meaning: "A decode engine keeps the KV blocks of finished requests for minutes, and stops serving when they fill its cache.",
            remedy: "Remove [`bidirectional_kv_xfer`](disaggregation.md#start-the-engines) from the decode engines' `kv_connector_extra_config`.",
        }
        PeerTier = "peer_tier" [Warning] {
            meaning: "An engine has a `peer_address`, but reports a CPU cache without a `p2p` tier. It takes no part in [peer \
                fetch](engines.md#cached-blocks-of-other-engines).",
            remedy: "Add the tier to the engine's flags, or remove its `peer_address`.",
        }
        PeerChunks = "peer_chunks" [Warning] {
            meaning: "The CPU caches of two engines have chunks of unequal size, so the engines can't fetch from each other, and \
                routers expect no such fetch.",
            remedy: "Start all engines with the same `--block-size`, and the same `block_size` or `blocks_per_chunk` in their connector.",
        }
        PeerFetchFails = "peer_fetch_fails" [Warning] {
            meaning: "The peer fetches between two workers bring no tokens, so routers no longer expect any.",
            threshold: format!("{} fetches of a pair in a row, until one succeeds or an engine restarts.", limit::EMPTY_PEER_FETCHES),
            remedy: "Check that `peer_address` is the `host` and `port` of each engine's `p2p` tier, and that the engines reach \
                each other there. They also need the same model path, data type, parallelism, chunk size and `PYTHONHASHSEED`.",
        }
        NoEqualPair = "no_equal_pair" [Warning] {
            meaning: "No prefill engine has the [revision](engines.md#revisions) of a decode engine, so no request is disaggregated.",
            remedy: "Start both roles with the same revision. If their KV is compatible anyway, give them the same `revision` and \
                `revision_only = true` in the agents' configuration. If they differ in tensor parallelism, only one role may then have a store.",
        }
        RevisionUnknown = "revision_unknown" [Note] {
            meaning: "Engines exchange KV blocks, but Cairn can't tell whether they have the same revision and the same weights.",
            remedy: "Run a current agent for each engine, and name the weights in `revision` under `[[engine]]`, or in the Pods' label `cairn/revision`.",
        }
        DomainUnpaired = "domain_unpaired" [Warning] {
            meaning: "A [transfer domain](disaggregation.md#transfer-domains) has only prefill engines or only decode engines. These engines \
                then serve whole requests, or no requests at all.",
            remedy: "Start an engine of the missing role in that domain, or end a drain.",
        }
        DomainUnknown = "domain_unknown" [Warning] {
            meaning: "Only some engines of a pool have a [transfer domain](disaggregation.md#transfer-domains). The other engines may exchange \
                KV blocks with any domain.",
            remedy: "Set `transfer_domain` under `[[engine]]` for the engines that have no domain, or label their Pods or nodes.",
        }
    }

    Router "DP groups" {
        LockstepUnmarked = "lockstep_unmarked" [Warning] {
            meaning: "The ranks of an engine stall each other, but aren't marked as a [DP group](engines.md#dp-groups). Routers notice that only \
                if the engine has an agent.",
            remedy: "Set `lockstep = true` under its `[[engine]]`, in its Pod's label `cairn/lockstep`, or with `--lockstep` of `cairn up`.",
        }
        LockstepUnnamed = "lockstep_unnamed" [Warning] {
            meaning: "Some API servers have only later ranks of an engine, and routers can't tell which API servers form one engine.",
            remedy: "Give the API servers of each group one name in `lockstep`. For a model without experts, set `lockstep = false`.",
        }
        LockstepInconsistent = "lockstep_inconsistent" [Warning] {
            meaning: "A DP group lacks or repeats a rank, or mixes pools or roles.",
            remedy: "Unless the group is starting, check that all its API servers have an agent, the same pool and role, and a name that no other \
                group has.",
        }
    }

    Router "A router's configuration" {
        Credentials = "credentials" [Error, Warning] {
            meaning: "It is an error if a router rejects a file with [tenants, keys, tokens or certificates](security.md#rotate-credentials). It is \
                a warning if [a line admits nobody](security-reference.md#lines-in-a-file-of-secrets).",
            remedy: "Correct the file before the router's next start.",
        }
        UnappliedChange = "unapplied_change" [Warning] {
            meaning: "A router's saved configuration is invalid, or has changes that need a restart. For other roles, `cairn doctor` reports \
                [`configuration`](#configuration).",
            remedy: "Correct the file, or restart the router.",
        }
        ClusterConfiguration = "cluster_configuration" [Error] {
            meaning: "A router follows the cluster, but doesn't have its [present configuration](apply.md#if-something-fails). It has none, can't use \
                or save the latest version, has lost the index, or has a version that a restore has removed. It is also reported if \
                the router serves only tenants, and no tenant has a key.",
            threshold: format!("The index counts as lost after {}.", millis(limit::VIEW_AGE_MS_MAX)),
            remedy: "Run `cairn apply` with the latest file. It names each router that doesn't follow, with the cause.",
        }
        UnmatchedSetting = "unmatched_setting" [Warning, Note] {
            meaning: "A [name in the configuration](models.md) matches nothing, an alias has no effect, or keys of a section are ignored. This is \
                a note if the name may still appear.",
            remedy: "Correct the name, unless the model is scaled to zero or the adapter is loaded on demand. Set each key only once.",
        }
        ObjectivesUnreadable = "objectives_unreadable" [Warning] {
            meaning: "The [endpoint picker](gateways.md#what-the-picker-does) can't read the `InferenceObjective`s, or one of them names no pool.",
            remedy: "Let the router's service account list `inferenceobjectives` and get `inferencepools`. Name a pool in each objective.",
        }
        ObjectiveUnknown = "objective_unknown" [Warning] {
            meaning: "Requests name an unknown `InferenceObjective`, which counts as priority 0.",
            threshold: format!("Such a request arrived in the last {}.", time(limit::UNKNOWN_OBJECTIVE_REPORTED_FOR)),
            remedy: "Create that objective for a pool in `picker.inference_pools`, or add its name to `queue.classes`.",
        }
    }

    Router "Switching from another router" {
        PassThroughUnset = "pass_through_unset" [Warning] {
            meaning: "A pool's policy is `pass-through`, but a router has no address for that, so it routes by `kv`.",
            remedy: "Set `pass_through_url` in each router's configuration.",
        }
        PassThroughFailed = "pass_through_failed" [Warning] {
            meaning: "The router at `pass_through_url` couldn't take requests, so Cairn has routed them.",
            remedy: "Start that router, or correct `pass_through_url` and check its certificate. To retire it, follow [the steps](switching.md).",
        }
        DrainBypassed = "drain_bypassed" [Warning] {
            meaning: "An engine drains, but the router at `pass_through_url` may still send requests there.",
            remedy: "Take the engine out of that router before you stop the engine.",
        }
        SwitchKeys = "switch_keys" [Warning, Note] {
            meaning: before_switch("checks API keys, or may check them"),
            remedy: "Set `pass_through_checks_keys = true`. Before you retire that router, give each key a [tenant](switching.md#teams).",
        }
        SwitchEngineKey = "switch_engine_key" [Warning, Note] {
            meaning: before_switch("adds the engines' API key"),
            remedy: "Set `engine_api_key_file` and `pass_through_checks_keys = true`. Before you retire that router, give the clients the engines' \
                key or a [tenant](switching.md#teams).",
        }
        SwitchQuotas = "switch_quotas" [Warning, Note] {
            meaning: before_switch("has quotas or rate limits, which don't count the requests that Cairn routes"),
            remedy: "Keep that router in front of Cairn. If its status 429 only means overload, add `--accept-changes`.",
        }
        SwitchModels = "switch_models" [Warning, Note] {
            meaning: before_switch("serves aliases or hosted models that Cairn doesn't know"),
            remedy: "List each alias in [`aliases`](models.md#aliases). For hosted models, keep that router, and keep `policy = \"pass-through\"` \
                in the configuration.",
        }
        SwitchPaths = "switch_paths" [Warning, Note] {
            meaning: before_switch("serves paths that Cairn doesn't have"),
            remedy: "Move those clients to Cairn's paths before you remove `pass-through` from the configuration.",
        }
        SwitchLostPaths = "switch_lost_paths" [Note] {
            meaning: "Clients got Cairn's status 404 at paths that your other router may have.",
            remedy: "Add the paths that clients need to `pass_through_paths`.",
        }
        SwitchHeaders = "switch_headers" [Note] {
            meaning: "Your other router adds response headers, which the responses that Cairn routes lack.",
            remedy: "If clients read those headers, keep that router in front of Cairn.",
        }
        SwitchRules = "switch_rules" [Note] {
            meaning: "Your other router has rejected requests that seem valid. Cairn would skip any rules about their content.",
            remedy: "If that router has guardrails, keep it in front of Cairn.",
        }
        SwitchOrigins = "switch_origins" [Note] {
            meaning: "Your other router may allow requests from web pages (CORS) that Cairn doesn't allow.",
            remedy: "Add the origins that you trust to `cors_origins`.",
        }
    }
}

const READ_LOG: &str = "Read the engine's log, and restart the engine if it doesn't recover.";

fn before_switch(duty: &str) -> String {
    format!(
        "Your other router {duty}. This is a warning if [clients would notice](switching.md#what-else-your-router-does) as soon as Cairn routes."
    )
}

fn feature_fails() -> String {
    format!(
        "{} attempts in a row failed, the latest in the last {}.",
        limit::FEATURE_FAILURES_MIN,
        time(limit::FEATURE_FAILURES_REPORTED_FOR)
    )
}

fn bad_path() -> String {
    let (age, transfers) = routing::PATHS_REPORTED_FROM;
    format!(
        "The fault is {} old, and the pool has had {transfers} bad transfers.",
        micros(age)
    )
}

fn lost_hits(cause: Cause) -> String {
    let cause = sentence(cause.text());
    format!("{cause} So engines [computed tokens again](monitoring.md#why-tokens-are-computed-again). No alert fires.")
}

fn large_loss() -> String {
    format!(
        "At least {} of a tenant's requests lost hits, and the loss was at least {} tokens and {:.0} % of its prompt tokens. \
         Routers count in periods of {}, and add up the present period and the one before.",
        misses::REQUESTS_MIN,
        misses::TOKENS_MIN,
        100.0 * misses::SHARE_MIN,
        time(misses::PERIOD)
    )
}

fn sentence(text: &str) -> String {
    let mut chars = text.chars();
    let first = chars.next().map(|first| first.to_ascii_uppercase());
    first.into_iter().chain(chars).chain(['.']).collect()
}

fn time(time: Duration) -> String {
    match time.as_secs() {
        seconds if seconds > 60 && seconds % 60 == 0 => format!("{} minutes", seconds / 60),
        _ => format!("{} s", time.as_secs_f64()),
    }
}

fn millis(ms: u64) -> String {
    time(Duration::from_millis(ms))
}

fn micros(us: Micros) -> String {
    time(Duration::from_micros(us.0))
}
