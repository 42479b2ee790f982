//! Every public Rust path of the release, with the fields and methods of its types. If this file stops compiling, a
//! path was removed or renamed: bring it back as a re-export or an alias. Generated; do not edit.
#![allow(unused_imports, deprecated, dropping_copy_types, clippy::all, reason = "names items without using them")]

/// Stands in for an argument. Nothing in this file is ever called.
fn any<T>() -> T {
    unreachable!()
}

struct Versioned;
impl starling::runtime::gossip::screen::Version for Versioned {
    fn version(&self) -> u64 {
        0
    }
}

macro_rules! members {
    ($type:ty; $(fields $($field:tt),+;)? $(variants $($variant:ident {$($inner:tt),*}),+;)? $(items $($item:ident),+;)?) => {
        const _: fn(&$type) = |_value| {
            type _This = $type;
            $($(let _ = &_value.$field;)+)?
            $($(let _ = matches!(_value, _This::$variant { $($inner: _,)* .. });)+)?
            $($(let _ = _This::$item;)+)?
        };
    };
}

use starling::{app as _, backends as _, base as _, core as _, model as _, runtime as _, surface as _, transport as _};
use starling::app::{Node as _, OnShutdown as _, OpenError as _, Opened as _, Running as _, Settings as _, UpError as _,
    Wish as _, begin_new_disk as _, command as _, now as _, up as _};
use starling::app::command::{main as _};
use starling::backends::{Backend as _, Discovery as _, conformance as _, fake as _, kubernetes as _, local as _,
    slurm as _};
use starling::backends::conformance::{CONTACT as _, Ear as _, PATIENCE as _, Subject as _, adoption as _, key as _,
    lifecycle as _, now as _, output as _, programs as _, run as _, script as _, spec as _, start as _, stop as _,
    wait_for_output as _, wait_until as _};
use starling::backends::fake::{FakeBackend as _};
use starling::backends::kubernetes::{Gangs as _, KubernetesBackend as _, KubernetesConfig as _, api as _, feed as _,
    names as _, nodes as _, objects as _, pods as _, stream as _};
use starling::backends::kubernetes::api::{Access as _, Api as _, ApiError as _, escape as _};
use starling::backends::kubernetes::feed::{Feed as _, Heard as _, Keep as _, Mirror as _, jittered as _};
use starling::backends::kubernetes::names::{EPOCH as _, FINALIZER as _, INDEX as _, JOB as _, MARK as _, MESH as _,
    Own as _, PEER as _, labels as _, native_name as _, read_labels as _, read_name as _};
use starling::backends::kubernetes::nodes::{Load as _, NodeMap as _, Rules as _, Wanted as _, images as _,
    toleration as _};
use starling::backends::kubernetes::objects::{Condition as _, Container as _, ContainerState as _, ContainerStatus as _,
    Event as _, Image as _, Involved as _, Job as _, JobSpecPart as _, JobStatus as _, Meta as _, Needs as _, Node as _,
    NodeSpec as _, NodeStatus as _, Object as _, Pod as _, PodSpec as _, PodStatus as _, Running as _, Taint as _,
    Terminated as _, Waiting as _, milli as _, units as _};
use starling::backends::kubernetes::pods::{MAIN as _, PodView as _, Trouble as _};
use starling::backends::kubernetes::stream::{Change as _, Lines as _};
use starling::backends::local::{LocalBackend as _, LocalConfig as _, LogLimits as _, cgroup as _, clock as _,
    discovery as _, files as _, guard as _, processes as _};
use starling::backends::local::cgroup::{Cgroup as _};
use starling::backends::local::clock::{TEST_CLOCK as _, TestClock as _, boot_id as _, is_test as _, machine as _,
    machine_time as _, now as _, wall as _};
use starling::backends::local::discovery::{CanonicalGpu as _, Found as _, gpu_use_milli as _, look as _,
    runs_nothing as _};
use starling::backends::local::files::{AttemptDir as _, Binding as _, Ended as _, GuardSpec as _, Guarded as _,
    NoticeTo as _, RankSpec as _, Remote as _, SpecVersion as _, Started as _, Stop as _, lease_path as _,
    optional as _, poke as _, read_json as _, sync as _, write_json as _, write_json_unsynced as _};
use starling::backends::local::guard::{BY_SCHEDULER as _, Entry as _, LOST_CONTACT as _, logs as _, main as _,
    remote as _, stopped_by as _};
use starling::backends::local::guard::logs::{READER_SECS as _, RotatingFile as _, Stream as _, list as _, note as _};
use starling::backends::local::guard::remote::{Answer as _, Asker as _, From as _, LINE_BYTES_MAX as _, LineFile as _,
    Question as _, Told as _, What as _, claimed as _, open as _, seal as _};
use starling::backends::local::processes::{COOKIE_VARIABLE as _, OwnGroup as _, Process as _, ProcessId as _, all as _,
    descendants as _, kill_all as _, leftovers as _, own as _, read as _, signal as _, signal_group as _};
use starling::backends::slurm::{SlurmBackend as _, SlurmConfig as _, commands as _, driver as _, nodes as _, parse as _,
    rest as _, signal_number as _};
use starling::backends::slurm::commands::{Commands as _};
use starling::backends::slurm::driver::{Driver as _, DriverError as _, NativeJob as _, NativeNode as _,
    NativeState as _, Part as _, Submission as _, SubmitError as _};
use starling::backends::slurm::nodes::{NodeMap as _};
use starling::backends::slurm::parse::{error_text as _, error_texts as _, gpus_of as _, hosts as _, job as _, list as _,
    megabytes as _, node as _, shown as _};
use starling::backends::slurm::rest::{Rest as _, driver as _};
use starling::base::{BoundedVec as _, Bytes as _, ContactId as _, Epoch as _, Full as _, Home as _, IdError as _,
    IncidentId as _, Instant as _, JobId as _, KeyId as _, LedgerId as _, Leeway as _, MeshId as _, MilliCpu as _,
    PeerName as _, Rng as _, Span as _, SpanId as _, StoreId as _, TraceId as _, WallTime as _, bounded as _, ids as _,
    rng as _, secrets as _, text as _, time as _, units as _};
use starling::base::bounded::{BoundedVec as _, Full as _};
use starling::base::ids::{ContactId as _, Epoch as _, Home as _, IdError as _, IncidentId as _, JobId as _, KeyId as _,
    LedgerId as _, MeshId as _, PeerName as _, SpanId as _, StoreId as _, TraceId as _};
use starling::base::rng::{Rng as _};
use starling::base::secrets::{REDACTED as _, scrub as _, scrub_addresses as _};
use starling::base::text::{NODE_LIST_MAX as _, WORDS_MAX as _, cut as _, node_list as _, words as _};
use starling::base::time::{Instant as _, Leeway as _, Span as _, WallTime as _};
use starling::base::units::{Bytes as _, MilliCpu as _};
use starling::core::{BackendCommand as _, BackendEvent as _, ClientRequest as _, ClientResponse as _, CoreConfig as _,
    DiskImage as _, Input as _, Message as _, Now as _, Output as _, Peer as _, Table as _, Write as _, acceptor as _,
    alerts as _, api as _, books as _, client as _, message as _, outlives_quarantine as _, peer as _, placement as _,
    reserve as _, ring as _, schedule as _, tenants as _, value as _};
use starling::core::acceptor::{Acceptor as _, DISK_FULL as _, Encoded as _, Handled as _, KEY_OUTRANKED as _,
    KEY_TAKEN as _, Room as _, Slot as _, TOMBSTONES_MAX as _, Value as _, ValueError as _};
use starling::core::alerts::{Book as _, Due as _, Facts as _, Incident as _, Line as _, Look as _, Marks as _,
    Seen as _, Silences as _, TenantUse as _, Turn as _, Window as _, of_links as _, of_members as _, of_self as _,
    order as _};
use starling::core::api::{AttemptKey as _, AttemptView as _, BOUNDS_MS as _, BackendCommand as _, BackendEvent as _,
    Candidate as _, ClaimView as _, ClientError as _, ClientRequest as _, ClientResponse as _, ClusterState as _,
    CoreConfig as _, DiskImage as _, Durations as _, Event as _, Flash as _, Held as _, Input as _, InspectReport as _,
    JobFilter as _, Look as _, NodeShare as _, NodesNews as _, Now as _, Output as _, Pace as _, StartCommand as _,
    StopReason as _, Table as _, Waiting as _, WhyReport as _, Write as _};
use starling::core::books::{Books as _, NODES_MAX as _, Need as _, NodeState as _, Totals as _, WHOLE as _,
    fits_empty as _, model_does as _};
use starling::core::client::{KEY_BYTES_MAX as _};
use starling::core::message::{AGREES as _, ASKS_KEYS as _, ASKS_TENANTS as _, AnswerBody as _, Ballot as _, Claim as _,
    DiskLife as _, DiskWord as _, HomesWord as _, KeyKnown as _, KeyWord as _, Message as _, Origin as _,
    Prospects as _, RANKS_KEYS as _, RecordKey as _, RegisterAnswer as _, RegisterBody as _, RegisterRequest as _,
    SPEAKS as _, SPEAKS_GROUPS as _, SPEAKS_RESERVE as _, SPEAKS_TERMS as _, SeenDisk as _, TenantsWord as _,
    Terms as _};
use starling::core::peer::{Peer as _};
use starling::core::placement::{Ask as _, Estimate as _, Explained as _, Index as _, Pick as _, REPORT_AGE_MAX as _,
    Reason as _, candidates as _, estimate as _, groups as _, score as _};
use starling::core::placement::estimate::{BANDWIDTH_ASSUMED as _, CLOSED_ASSUMED as _, Estimate as _,
    IMAGE_ASSUMED as _, RUN_ASSUMED as _, is_dataset_name as _};
use starling::core::placement::groups::{EXACT_MAX as _, GroupPlan as _, Link as _, Plan as _, Problem as _};
use starling::core::placement::score::{KW_PER_GPU as _, USD_PER_GPU_HOUR as _, terms as _, weigh as _};
use starling::core::reserve::{ReservePurpose as _, ReserveWord as _};
use starling::core::ring::{Ring as _};
use starling::core::schedule::{Config as _, Decision as _, RESERVATIONS_MAX as _, Request as _, Running as _,
    Scheduler as _, Standings as _, Why as _, backfill as _, elsewhere as _, fair as _, nodes as _, order as _,
    outlook as _, preempt as _, promised as _, stand as _};
use starling::core::schedule::backfill::{Kept as _, Reservation as _, WithholdAt as _, reserve as _};
use starling::core::schedule::elsewhere::{Elsewhere as _, Keep as _};
use starling::core::schedule::fair::{Accounts as _, TENANTS_MAX as _, Tenant as _};
use starling::core::schedule::nodes::{Choice as _, Fit as _, Mix as _, fit as _};
use starling::core::schedule::order::{Queue as _};
use starling::core::schedule::outlook::{FRONT as _, MeanRuntime as _, Prospect as _};
use starling::core::schedule::preempt::{Promised as _, Withhold as _, victims as _};
use starling::core::schedule::promised::{PROMISES_MAX as _, Promise as _, Short as _};
use starling::core::schedule::stand::{Lack as _, Looked as _, Stand as _};
use starling::core::tenants::{Card as _, SpendReport as _, Standing as _, TenantPurpose as _, TenantReport as _};
use starling::core::value::{Encoded as _, Value as _, ValueError as _};
use starling::model::{AttemptSummary as _, Birth as _, CancelIntent as _, CapacityReport as _, Checkpoint as _,
    ContactRecord as _, JobRecord as _, JobSpec as _, JobState as _, LinkSample as _, NodeCapacity as _, Outcome as _,
    Placement as _, Policies as _, QueueReport as _, Report as _, Resources as _, Term as _, Weights as _, alert as _,
    array as _, brought as _, config as _, gpu as _, groups as _, input as _, invariants as _, later as _, linear as _,
    partitions as _, policy as _, record as _, replay_trace as _, report as _, report_json as _, reserve as _,
    sbatch as _, spec as _, spec_input as _, staging as _, tenant as _, timestamp as _, topology as _, trace as _};
use starling::model::alert::{Alert as _, AlertKind as _, AlertsReport as _, Mark as _, Severity as _, Silence as _,
    incident_id as _};
use starling::model::array::{AFTER_MAX as _, AT_ONCE_MAX as _, After as _, ArrayChange as _, ArrayOf as _,
    ArraySpec as _, ArrayState as _, End as _, INDEX_MAX as _, INDICES_MAX as _, On as _, RANGES_MAX as _, Range as _};
use starling::model::brought::{Brought as _, Kind as _, Refused as _, bring as _};
use starling::model::config::{API_PORT as _, AlertsConfig as _, ApiConfig as _, BackendKind as _,
    CertificateConfig as _, Config as _, ConfigMistake as _, DOCUMENT_BYTES_MAX as _, DatasetConfig as _, GpuSets as _,
    KubernetesBackendConfig as _, LISTEN_PORT as _, LimitsConfig as _, LocalBackendConfig as _, NotifierConfig as _,
    SECTIONS as _, ScheduleConfig as _, ShutdownConfig as _, ShutdownJobs as _, SlurmBackendConfig as _, Through as _,
    TimingConfig as _, TraceConfig as _};
use starling::model::gpu::{CATALOGUE as _, GpuNameError as _, Model as _, NAME as _, NAME_BYTES_MAX as _, Vendor as _,
    canonical as _, canonical_measured as _, matches as _, memory as _, vendor as _, watts as _};
use starling::model::groups::{GroupOf as _, GroupsChange as _, GroupsState as _, HOMES_BYTES as _, PLACED_BYTES as _,
    PlacedGroup as _};
use starling::model::input::{Field as _, Fields as _, Key as _, MISTAKES_MAX as _, Mistake as _, Mistakes as _,
    Node as _, SyntaxError as _, Value as _, fill as _, from_json as _, from_toml as _, from_yaml as _, nearest as _,
    show as _, words as _};
use starling::model::input::fill::{CPU_MAX as _, MEMORY_MAX as _, cpus as _, labels as _, memory as _, span as _,
    span_want as _};
use starling::model::input::words::{DURATION as _, LABEL_KEY as _, LABEL_VALUE as _, NAME as _, PEER as _, PLACE as _,
    REFERENCE_BYTES_MAX as _, SIZE as _, absolute as _, env_name as _, image as _, label_key as _, label_value as _,
    name as _, place as _, printable as _, size_text as _, span_text as _, uri as _};
use starling::model::invariants::{ContactMark as _, EVENT as _, Invariant as _, JobMark as _, LedgerMark as _,
    contact_follows as _, gpus_are_free as _, job_follows as _, ledger_follows as _, one_ballot_one_value as _,
    spends_its_share as _, start_is_newest as _};
use starling::model::later::{Later as _, spells as _};
use starling::model::linear::{Interval as _, Register as _, RegisterOp as _, STEPS_MAX as _, Sequential as _,
    Verdict as _, check as _, job as _};
use starling::model::linear::job::{Ask as _, JobHistory as _, Known as _, Op as _, Told as _, one_change as _};
use starling::model::partitions::{Needs as _, NodeOf as _, NodeSet as _, SlurmReport as _};
use starling::model::policy::{POLICIES as _, Policies as _, Term as _, Weights as _};
use starling::model::record::{ATTEMPTS_KEPT as _, AttemptSummary as _, Birth as _, CancelIntent as _, Change as _,
    Checkpoint as _, ContactChange as _, ContactRecord as _, JobRecord as _, JobState as _, LOSSES_MAX as _,
    MoveIntent as _, NOT_STARTED_MAX as _, Outcome as _, Placement as _, RECORD_BYTES_MAX as _, Refused as _,
    Renewal as _, contact_id as _, hold_after as _, key_id as _};
use starling::model::replay_trace::{BAD_ROWS_MAX as _, BYTES_MAX as _, BadRow as _, GPUS_MAX as _, JOBS_MAX as _,
    Trace as _, TraceError as _, TraceJob as _, generate as _, read_trace as _};
use starling::model::report::{BuildReport as _, CapacityReport as _, ContactReport as _, HealthReport as _,
    Inventory as _, Item as _, KeepReport as _, LinkSample as _, Liveness as _, MemberView as _, NodeCapacity as _,
    NodeOut as _, NodesOut as _, QueueReport as _, Report as _, ReservedReport as _, Terms as _, View as _};
use starling::model::report_json::{DOCUMENT_BYTES_MAX as _, StatusReport as _};
use starling::model::reserve::{AHEAD_MAX as _, Asked as _, At as _, CLUSTERS_MAX as _, GPUS_MAX as _, LENGTH_MAX as _,
    LENGTH_MIN as _, Part as _, ReserveChange as _, ReserveSpec as _, ReserveState as _, reservation as _};
use starling::model::sbatch::{CommandLine as _, Directive as _, SignalWish as _, batch_script as _, directives as _,
    seconds as _, signal as _, time_text as _, wanted_signal as _};
use starling::model::spec::{CheckpointSpec as _, Communication as _, Group as _, Groups as _, JobSpec as _,
    OnLostContact as _, PlacementSpec as _, Policy as _, Resources as _, Run as _, Then as _, Traffic as _,
    WarnSignal as _, WarnSpec as _, limits as _};
use starling::model::spec::limits::{DOCUMENT_BYTES_MAX as _, ENV_BYTES_MAX as _, ENV_COUNT_MAX as _,
    GPUS_PER_NODE_MAX as _, GROUPS_MAX as _, LIST_MAX as _, NAME_BYTES_MAX as _, NODES_MAX as _, RETRIES_MAX as _,
    RUN_BYTES_MAX as _, WARN_BYTES_MAX as _};
use starling::model::spec_input::{AFTER as _, CHECKPOINT as _, DATA as _, Familiar as _, GROUPS as _, JOB as _,
    LOST_CONTACT as _, PLACEMENT as _, ParsedSpec as _, RESOURCES as _, SECTIONS as _, SEED_GPU as _, SpecDefaults as _,
    SpecErrors as _, TRAFFIC as _, parse_spec as _, parse_spec_with as _, render_spec as _, schema as _};
use starling::model::staging::{PARTS_MAX as _, Part as _, PartKind as _, PartState as _, PullWords as _, Staging as _};
use starling::model::tenant::{Amount as _, BINDINGS_MAX as _, Binding as _, Escrow as _, GRACE_DEFAULT as _,
    HOLDERS_MAX as _, KEEP_MAX as _, LEDGERS_MAX as _, LIMIT_MAX as _, LedgerChange as _, LedgerRecord as _,
    Limits as _, LimitsPatch as _, PARTS as _, ROWS_MAX as _, Share as _, ledger_id as _, ring_key as _, spell as _};
use starling::model::timestamp::{parse as _, to_rfc3339 as _};
use starling::model::topology::{FAR as _, GPUS_MAX as _, NUMA as _, NVLINK as _, PCIE as _, Topology as _};
use starling::model::trace::{ATTEMPT as _, BRING as _, CHECKPOINT as _, CLAIM as _, COMMIT as _, GRANT as _, JOB as _,
    MOVE as _, NOTE_MAX as _, QUEUE as _, RUN as _, STAGE as _, START as _, SUBMIT as _, SpanNote as _,
    TraceParent as _, span_id as _, traceparent as _, whole as _};
use starling::runtime::{CallError as _, MemberInfo as _, PeerHandle as _, PeerSettings as _, ProxyRequest as _,
    ProxyResponse as _, SelfInfo as _, driver as _, eventlog as _, gossip as _, handle as _, liveness as _,
    members as _, mesh as _, reactor as _, store as _, tokens as _};
use starling::runtime::driver::{BackendWork as _, CoreHandle as _, DriverParts as _, Outlet as _, start as _};
use starling::runtime::eventlog::{AuditEntry as _, AuditNote as _, Entry as _, EventLog as _, HistoryFilter as _,
    Lines as _, QUERY_MAX as _, Verdict as _, audit as _};
use starling::runtime::eventlog::audit::{Audit as _, AuditEntry as _, AuditNote as _, Verdict as _, newest as _,
    verify as _, verify_with as _};
use starling::runtime::gossip::{Clock as _, Facet as _, FacetError as _, FacetSigner as _, Gossip as _,
    GossipConfig as _, GossipLink as _, GossipParts as _, Heard as _, Sight as _, Sighting as _, envelope as _,
    facet as _, pseudo_addr as _, screen as _, socket as _};
use starling::runtime::gossip::envelope::{DigestEntry as _, Envelope as _, EnvelopeError as _, KeyWrite as _,
    NodeDelta as _, answers as _};
use starling::runtime::gossip::facet::{Facet as _, FacetError as _, FacetSigner as _, KEYS_MAX as _, KEY_BYTES_MAX as _,
    LINK_PAGES_MAX as _, Place as _, VALUE_BYTES_MAX as _, key_is_sane as _};
use starling::runtime::gossip::screen::{Dropped as _, Heard as _, Held as _, Screen as _, Version as _,
    pseudo_addr as _};
use starling::runtime::gossip::socket::{GossipLink as _, LinkTransport as _, Names as _, Pace as _, Sent as _};
use starling::runtime::handle::{BodyStream as _, CallError as _, MemberInfo as _, PeerHandle as _, PeerSettings as _,
    ProxyRequest as _, ProxyResponse as _, SelfInfo as _};
use starling::runtime::liveness::{Evidence as _, Rules as _, Verdict as _, judge as _};
use starling::runtime::members::{CaSigner as _, Candidate as _, DurableKv as _, Entry as _, MEMBERS_MAX as _,
    MemberList as _, Members as _, MembersError as _, MemoryKv as _, Merge as _, Offer as _, SignedEntry as _,
    entry as _, kv as _, list as _};
use starling::runtime::members::entry::{CaSigner as _, Entry as _, SignedEntry as _};
use starling::runtime::members::kv::{DurableKv as _, MemoryKv as _, Row as _};
use starling::runtime::members::list::{MEMBERS_MAX as _, MemberList as _, Merge as _};
use starling::runtime::mesh::{Mesh as _, MeshConfig as _, MeshLink as _, MeshParts as _, NowFn as _, Roster as _};
use starling::runtime::reactor::{Reactor as _, THREAD as _};
use starling::runtime::store::{Batch as _, FORMAT as _, LogImage as _, Store as _, StoreError as _, StoreMetrics as _,
    aside_folder as _};
use starling::runtime::tokens::{IssuerParts as _, JoinError as _, Joined as _, Joiner as _, TTL_MAX as _, Token as _,
    TokenBook as _, TokenError as _, TokenIssuer as _, join as _};
use starling::runtime::tokens::join::{IssuerParts as _, JoinError as _, Joined as _, Joiner as _, TokenIssuer as _,
    join as _};
use starling::surface::{ApiListeners as _, api as _, cli as _, client as _, documents as _, fleet as _, incidents as _,
    ledger as _, measure as _, otlp as _, router as _, seams as _, serve as _, serve_proxy as _, web as _, work as _};
use starling::surface::api::{Address as _, ApiError as _, ApiResult as _, Caller as _, Watched as _, router as _,
    router_with as _, serve_proxy as _};
use starling::surface::cli::{ChaosArgs as _, Cli as _, Command as _, DemoArgs as _, DemoScenario as _, EXIT_CODES as _,
    Failure as _, Global as _, ReplayArgs as _, RunArgs as _, Style as _, Table as _, UP_EXIT_CODES as _, UpArgs as _,
    Wiring as _, WorkCommand as _, brief as _, exit as _, main as _, page_link as _, plain as _, run as _,
    state_folder as _};
use starling::surface::cli::exit::{EXIT_CODES as _, FAULT as _, Failure as _, JOB_FAILED as _, NOT_FOUND as _, OK as _,
    PARTIAL as _, REFUSED as _, UNKNOWN as _, UNREACHABLE as _, UP_DISK as _, UP_EXIT_CODES as _, UP_FAULT as _,
    USAGE as _};
use starling::surface::client::{Answer as _, Client as _, ClientFailure as _, Payload as _, Target as _};
use starling::surface::documents::{AfterDocument as _, AheadDocument as _, AmountDocument as _, ApartDocument as _,
    ArrayDocument as _, ArrayOfDocument as _, AttemptDocument as _, AuditList as _, AuditVerdict as _,
    BATCH_JOBS_MAX as _, BatchDocument as _, BatchEntry as _, CancelDocument as _, CandidateDocument as _,
    CauseDocument as _, CheckpointDocument as _, ClaimDocument as _, ClusterDocument as _, ClusterList as _,
    ConfigDocument as _, DoctorDocument as _, Doing as _, DrainDocument as _, ErrorBody as _, ErrorDocument as _,
    EstimateDocument as _, EventDocument as _, Finding as _, GpuCount as _, GroupDocument as _, GroupsDocument as _,
    HealthDocument as _, HistoryEntry as _, HistoryList as _, IncidentDocument as _, IncidentList as _,
    InspectDocument as _, JobDocument as _, JobGroupDocument as _, JobList as _, KeptDocument as _, LimitsDocument as _,
    LinkDocument as _, LinkList as _, MemberDocument as _, MemberList as _, Notice as _, NoticeDocument as _,
    PeerDocument as _, PublishedDocument as _, QueueDocument as _, RemovedDocument as _, ReservationDocument as _,
    ReservationList as _, ReservePartDocument as _, ReservedDocument as _, SettingsDocument as _, ShareDocument as _,
    SilenceDocument as _, SilenceList as _, SilencedDocument as _, SpanDocument as _, SpendDocument as _,
    SubmitDocument as _, TenantDocument as _, TenantList as _, TokenDocument as _, TouchedJob as _, TouchedList as _,
    TraceDocument as _, ViewDocument as _, ViewNode as _, WaitDocument as _, Weight as _, WhyDocument as _,
    boottime_now as _, wall_now as _};
use starling::surface::fleet::{Adapt as _, Fleet as _, FleetError as _, FleetPeer as _, Shape as _, acceptance as _,
    chaos as _, demo as _, forwarder as _, network as _, replay as _, submit as _};
use starling::surface::fleet::acceptance::{Acceptance as _, Check as _, run as _};
use starling::surface::fleet::chaos::{Bounds as _, ChaosSummary as _, Checked as _, Clocks as _, DISK_MIB as _,
    Disks as _, Fault as _, GRACE as _, Histories as _, MARGIN as _, Planned as _, RENEW as _, RHO_MILLI as _,
    Sent as _, Spread as _, Troubles as _, Yard as _, adapt as _, cancel as _, kill_guards as _, main as _, plan as _,
    read as _, start as _, submitted as _, suspend as _, wait as _, wake as _};
use starling::surface::fleet::demo::{main as _};
use starling::surface::fleet::forwarder::{Impairment as _, Packets as _, impair as _};
use starling::surface::fleet::network::{HOSTS_MAX as _, Host as _, Network as _, NetworkError as _};
use starling::surface::fleet::replay::{main as _};
use starling::surface::incidents::{Desk as _, Sent as _, Setup as _, SilenceError as _, watch as _};
use starling::surface::ledger::{Entry as _, Expected as _, Kind as _, Ledger as _, Verdict as _, is_done as _,
    judge as _, judge_entries as _, read as _};
use starling::surface::measure::{Histogram as _, Measures as _, quantile as _, watch as _};
use starling::surface::otlp::{Counters as _, Endpoint as _, export as _};
use starling::surface::seams::{Mistakes as _, check_config as _, parse_spec as _, status_report as _};
use starling::surface::serve::{ApiListeners as _, bind_unix as _, load_or_create_token as _, serve as _,
    tls_config as _};
use starling::surface::web::{Memory as _, watch as _};
use starling::surface::work::{main as _};
use starling::transport::{Admission as _, Arrivals as _, Directory as _, Identity as _, IdentityError as _,
    Incoming as _, Issued as _, JoinHandler as _, Net as _, NetConfig as _, NetError as _, OTHER_DISK as _,
    PublicKey as _, REFUSES as _, RecvStream as _, STARTED_SINCE as _, SendStream as _, api as _, codec as _,
    identity as _, join_call as _, keys as _, private as _, server_certificate as _};
use starling::transport::api::{Admission as _, Directory as _, GOSSIP_BYTES_MAX as _, HEAD_BYTES_MAX as _,
    Incoming as _, JOIN_ANSWER_BYTES_MAX as _, JOIN_BYTES_MAX as _, JoinHandler as _, NetConfig as _, NetError as _,
    RecvStream as _, SendStream as _};
use starling::transport::codec::{CodecError as _, FRAME_BYTES_MAX as _, HEADER_BYTES as _, Kind as _, WIRE as _,
    decode as _, encode as _, encode_list as _, frame as _, frame_list as _, header as _};
use starling::transport::identity::{Identity as _, IdentityError as _, Issued as _, LIFETIME as _};
use starling::transport::keys::{PublicKey as _, SIGNATURE_BYTES as _, SecretKey as _};
use starling::transport::private::{folder as _, make as _, options as _, tighten as _, tighten_secret as _};

members!(starling::app::Node; items core, mesh, net;);
members!(starling::app::OnShutdown; variants Leave {}, Move {};);
members!(starling::app::OpenError; variants Identity {0}, Join {0}, Listen {0, 1}, Lookup {0, 1}, Members {0}, Name {0,
    1}, Random {}, RolledBack {0, 1}, Rows {0}, Store {0}, StoreLost {0}, Whereabouts {0}, Worn {0, 1, 2};);
members!(starling::app::Opened; fields boot, disk_note, identity, image, kv, listen, members, roster, store;);
members!(starling::app::Running; fields api, node, quic; items certificate_until, see;);
const _: fn() = || drop(<starling::app::Running>::run(any(), async {}));
members!(starling::app::Settings; fields advertise, alerts, api, attempts_kept, backend, certificate_lifetime, cgroups,
    claims, config_file, container_runtime, datasets, disk_reserve, gossip, grace, grant_for, images, jobs_max,
    kubernetes, labels, listen, liveness, logs, margin, nodes, notice, on_shutdown, otlp, policies, price_milli,
    probe_every, probe_share_milli, pue_milli, region, rehome_after, renew_every, replicas, retain, retain_jobs,
    rho_milli, schedule, self_exe, shown, shutdown_deadline, slurm, state, terms, unix, unwatched, wish, witness, zone;
    items identity, new, socket;);
members!(starling::app::UpError; variants Api {0, 1}, Backend {0, 1}, Core {}, Log {0, 1}, Net {0}, Open {0}, Records
    {0}, RolledBack {0}, Store {0}, Threads {0};);
members!(starling::app::Wish; fields join, name;);
const _: () = { fn _methods<T: starling::backends::Backend>() { let _ = T::kind; let _ = T::discover; let _ =
    T::topologies; let _ = T::adopt; let _ = T::command; let _ = T::renewed; let _ = T::gpu_use_milli; let _ =
    T::shutdown; let _ = T::logs; } };
members!(starling::backends::Discovery; fields container_runtime, images, nodes, notes, warnings;);
members!(starling::backends::conformance::Ear; items adopt, ended, next, started;);
const _: fn() = || drop(<starling::backends::conformance::Ear>::first::<u64>(any(), |_| any()));
const _: () = { fn _methods<T: starling::backends::conformance::Subject>() { let _ = T::backend; let _ = T::restart; let
    _ = T::finish; let _ = T::waiting_spec; } };
members!(starling::backends::fake::FakeBackend; items binding, finish, new, renewed_at, running, set_logs, starts;);
members!(starling::backends::kubernetes::Gangs; fields coscheduling, kueue, volcano;);
members!(starling::backends::kubernetes::KubernetesBackend; items attempt_dir, new;);
members!(starling::backends::kubernetes::KubernetesConfig; fields access, attempts_kept, datasets, folder, guard_image,
    host, image, interval, leeway, listen, logs, mesh, notice, peer, pending_max, pod_groups, priority_class, pull_max,
    pull_secrets, queue, rules, runtime_class, scheduler, service_account; items new;);
members!(starling::backends::kubernetes::api::Access; fields context, kubeconfig, namespace, page;);
members!(starling::backends::kubernetes::api::Api; fields namespace, url; items create, delete, delete_first, new,
    output, patch, place, pulse, watch;);
const _: fn() = ||
    drop(<starling::backends::kubernetes::api::Api>::get::<starling::backends::kubernetes::objects::Pod>(any(), any(),
    any()));
const _: fn() = ||
    drop(<starling::backends::kubernetes::api::Api>::list::<starling::backends::kubernetes::objects::Pod>(any(), any(),
    any()));
members!(starling::backends::kubernetes::api::ApiError; variants Absent {}, Conflict {0}, Gone {}, Refused {0, 1},
    Unknown {0}; items is_404;);
members!(starling::backends::kubernetes::feed::Feed<starling::backends::kubernetes::objects::Pod, u64>; fields folder,
    keep, mirror, query, seen; items run;);
members!(starling::backends::kubernetes::feed::Mirror<u64>; items fresh, lists, read, refused;);
members!(starling::backends::kubernetes::names::Own; fields mesh, namespace, peer; items read;);
members!(starling::backends::kubernetes::nodes::Load; items of;);
members!(starling::backends::kubernetes::nodes::NodeMap; fields groups, left_out, models; items out;);
const _: fn() = || drop(<starling::backends::kubernetes::nodes::NodeMap>::fits(any(), None, any(), any(), any(),
    any()));
const _: fn() = || drop(<starling::backends::kubernetes::nodes::NodeMap>::new(None, any()));
const _: fn() = || drop(<starling::backends::kubernetes::nodes::NodeMap>::state(any(), None, |_, _| any()));
members!(starling::backends::kubernetes::nodes::Rules; fields gpu_names, selector, tolerations;);
members!(starling::backends::kubernetes::nodes::Wanted; fields label, resource;);
members!(starling::backends::kubernetes::objects::Condition; fields kind, message, reason, status;);
members!(starling::backends::kubernetes::objects::Container; fields name, resources, restart_policy;);
members!(starling::backends::kubernetes::objects::ContainerState; fields running, terminated, waiting;);
members!(starling::backends::kubernetes::objects::ContainerStatus; fields name, state;);
members!(starling::backends::kubernetes::objects::Event; fields involved_object, message, metadata, reason;);
members!(starling::backends::kubernetes::objects::Image; fields names, size_bytes;);
members!(starling::backends::kubernetes::objects::Involved; fields kind, name;);
members!(starling::backends::kubernetes::objects::Job; fields metadata, spec, status; items is;);
members!(starling::backends::kubernetes::objects::JobSpecPart; fields suspend;);
members!(starling::backends::kubernetes::objects::JobStatus; fields conditions;);
members!(starling::backends::kubernetes::objects::Meta; fields annotations, deletion_timestamp, finalizers, labels,
    name, namespace, resource_version, uid;);
members!(starling::backends::kubernetes::objects::Needs; fields limits, requests;);
members!(starling::backends::kubernetes::objects::Node; fields metadata, spec, status;);
members!(starling::backends::kubernetes::objects::NodeSpec; fields taints, unschedulable;);
members!(starling::backends::kubernetes::objects::NodeStatus; fields allocatable, conditions, images;);
const _: () = { fn _methods<T: starling::backends::kubernetes::objects::Object>() { let _ = T::meta; } };
members!(starling::backends::kubernetes::objects::Pod; fields metadata, spec, status; items is_over;);
members!(starling::backends::kubernetes::objects::PodSpec; fields containers, init_containers, node_name, overhead,
    scheduling_gates;);
members!(starling::backends::kubernetes::objects::PodStatus; fields conditions, container_statuses,
    init_container_statuses, message, phase, pod_ip, reason;);
members!(starling::backends::kubernetes::objects::Running; fields started_at;);
members!(starling::backends::kubernetes::objects::Taint; fields effect, key, value;);
members!(starling::backends::kubernetes::objects::Terminated; fields exit_code, message, reason;);
members!(starling::backends::kubernetes::objects::Waiting; fields message, reason;);
members!(starling::backends::kubernetes::pods::PodView; fields ended, index, ip, key, mark, name, node, over, running,
    trouble, uid; items last_word, never_runs, of, outcome;);
members!(starling::backends::kubernetes::pods::Trouble; variants Creating {}, Deadline {}, Deleted {0}, Evicted {0},
    Impossible {0}, NodeLost {}, OutOfMemory {}, Preempted {}, PullFails {0}, Pulling {}, Unschedulable {0};);
members!(starling::backends::kubernetes::stream::Change<u64>; variants Gone {0}, Put {0}, Version {0};);
members!(starling::backends::kubernetes::stream::Lines; items new, next, next_cut;);
const _: fn() = ||
    drop(<starling::backends::kubernetes::stream::Lines>::change::<starling::backends::kubernetes::objects::Pod>(any()));
members!(starling::backends::local::LocalBackend; items attempt_dir, new;);
members!(starling::backends::local::LocalConfig; fields attempts_kept, canonical_gpu, cgroups, container_runtime,
    dataset_bytes, datasets, declared, logs, notice, peer, self_exe, state_dir; items new;);
members!(starling::backends::local::LogLimits; fields file_bytes, files;);
members!(starling::backends::local::cgroup::Cgroup; items at, create, empty, join, kill, path, remove;);
members!(starling::backends::local::clock::TestClock; fields rate_ppm, shown, since, wall_ms; items TRUE, at,
    machine_time, parse, text, with_rate, write;);
members!(starling::backends::local::discovery::Found; fields gpus, node, notes, topology, warnings;);
members!(starling::backends::local::files::AttemptDir; items binding, close_unstarted, ended, file, forget, forgotten,
    guard_log, guarded, is_absent, lock, locked, logs, never_made, new, open_wake, path, prepare, prepare_with, rebind,
    revoke_token, run, spec, staging, started, stop, take_token, token_taken, trace, try_token_taken, unbind, wake,
    write_ended, write_guarded, write_staging, write_started, write_stop;);
members!(starling::backends::local::files::Binding; fields and, contact, incarnation; items each, to;);
members!(starling::backends::local::files::Ended; fields at, outcome, output_lost, started_at;);
members!(starling::backends::local::files::GuardSpec; fields boot, cgroup, contacts, containers, cookie, echo,
    first_rank, grace, image, inherit, key, log_bytes, log_files, max_runtime, news, notice, notice_signal, notice_to,
    ranks, remote, renewed_at, staging, version, warn_before, warn_command, workdir;);
members!(starling::backends::local::files::Guarded; fields cgroup, guard;);
members!(starling::backends::local::files::NoticeTo; variants All {}, First {}, Others {};);
members!(starling::backends::local::files::RankSpec; fields argv, container, env;);
members!(starling::backends::local::files::Remote; fields begin, kill_wait, last_word, line, part, patience, secret;);
members!(starling::backends::local::files::Started; fields at, nodes;);
members!(starling::backends::local::files::Stop; fields notice, reason;);
members!(starling::backends::local::guard::Entry; variants Attempt {}, Install {}, Pod {0};);
members!(starling::backends::local::guard::logs::RotatingFile; fields lost; items echo, new, write;);
members!(starling::backends::local::guard::logs::Stream; fields file; items awaited, copy, finish, new;);
members!(starling::backends::local::guard::remote::Answer; fields age_us, master, may, nonce, stop;);
members!(starling::backends::local::guard::remote::Asker; items ask, ask_if_due, begin, fd, listen, new, tell,
    trouble;);
members!(starling::backends::local::guard::remote::From; variants Guard {}, Peer {};);
members!(starling::backends::local::guard::remote::LineFile; fields addresses, boot, port;);
members!(starling::backends::local::guard::remote::Question; fields guard, key, nonce, part, what;);
members!(starling::backends::local::guard::remote::Told; fields master, may, renewed_at, stop;);
members!(starling::backends::local::guard::remote::What; variants Ask {}, Begin {}, Ended {0}, Started {0};);
members!(starling::backends::local::processes::OwnGroup; items of, over;);
members!(starling::backends::local::processes::Process; fields group, id, parent, session, zombie;);
members!(starling::backends::local::processes::ProcessId; fields pid, start;);
members!(starling::backends::slurm::SlurmBackend; items attempt_dir, new, with_driver;);
members!(starling::backends::slurm::SlurmConfig; fields account, attempts_kept, bin, conf, datasets, gpu_names, host,
    interval, leeway, listen, logs, notice, notice_signal, options, partition, peer, pending_max, qos, rest, self_exe,
    shared, token; items new;);
members!(starling::backends::slurm::commands::Commands; fields bin, conf; items version;);
const _: () = { fn _methods<T: starling::backends::slurm::driver::Driver>() { let _ = T::describe; let _ = T::jobs; let
    _ = T::job; let _ = T::nodes; let _ = T::shown; let _ = T::submit; let _ = T::cancel; let _ = T::kill_wait; } };
members!(starling::backends::slurm::driver::DriverError; fields 0;);
members!(starling::backends::slurm::driver::NativeJob; fields comment, gpus_wanted, id, name, partition, parts, reason,
    restarts, state, status, user, word;);
members!(starling::backends::slurm::driver::NativeNode; fields cpus, features, gpus, memory, name, partitions, state,
    usable;);
members!(starling::backends::slurm::driver::NativeState; variants Active {}, Cancelled {}, Completed {}, Failed {},
    NodeFail {}, Other {}, OutOfMemory {}, Pending {}, Preempted {}, Timeout {}; items is_over, read;);
members!(starling::backends::slurm::driver::Part; fields cpus, gpus, memory, node;);
members!(starling::backends::slurm::driver::Submission; fields comment, folder, name, options, output, script;);
members!(starling::backends::slurm::driver::SubmitError; variants Refused {0}, Unknown {0};);
members!(starling::backends::slurm::nodes::NodeMap; fields groups, left_out, types; items new;);
const _: fn() = || drop(<starling::backends::slurm::nodes::NodeMap>::state(any(), any(), |_| any()));
members!(starling::base::BoundedVec<u64, 1>; items as_mut_slice, push, push_rolling;);
const _: fn() = || drop(<starling::base::BoundedVec<u64, 1>>::retain(any(), |_| any()));
members!(starling::base::Bytes; fields 0; items gib, mib;);
members!(starling::base::ContactId; fields 0;);
members!(starling::base::Epoch; fields 0; items next;);
members!(starling::base::Full; fields 0;);
members!(starling::base::Home; fields peer, store;);
members!(starling::base::IdError; variants Malformed {0, 1}, Name {0};);
members!(starling::base::IncidentId; fields 0;);
members!(starling::base::Instant; fields 0; items since;);
members!(starling::base::JobId; fields 0; items first_of, ring_key, short;);
members!(starling::base::KeyId; fields 0; items ring_key;);
members!(starling::base::LedgerId; fields 0;);
members!(starling::base::Leeway; fields margin, rho_milli; items DEFAULT, outlast;);
members!(starling::base::MeshId; fields 0;);
members!(starling::base::MilliCpu; fields 0;);
members!(starling::base::PeerName; items LEN_MAX, as_str, new;);
members!(starling::base::Rng; items below, bytes16, chance, fork, new, u64, unit;);
const _: fn() = || drop(<starling::base::Rng>::pick::<u64>(any(), any()));
const _: fn() = || drop(<starling::base::Rng>::shuffle::<u64>(any(), any()));
members!(starling::base::Span; fields 0; items FOREVER, ZERO, as_millis, as_secs_f64, millis, scale, secs, to_std;);
members!(starling::base::SpanId; fields 0;);
members!(starling::base::StoreId; fields 0;);
members!(starling::base::TraceId; fields 0;);
members!(starling::base::WallTime; fields 0;);
members!(starling::core::BackendCommand; variants Forget {key}, Rebind {key, to, and}, Start {0}, Stop {key, notice,
    reason};);
members!(starling::core::BackendEvent; variants Adopted {running}, Cluster {0}, Ended {key, outcome, started_at, at},
    Nodes {0}, Note {key, text}, Staging {key, staging}, Started {key, at}, Where {key, nodes};);
members!(starling::core::ClientRequest; variants Cancel {job, by}, ConfirmLost {job, epoch, cluster, by}, Get {job},
    Inspect {0}, Local {filter}, Move {job, to, by}, Publish {job, epoch, uri}, Release {job, by}, Submit {spec, key},
    SubmitUnder {spec, key, parent, received}, TenantGet {tenant}, TenantReclaim {tenant, cluster}, TenantSet {tenant,
    patch}, Tenants {}, Why {job}, WhySpec {spec};);
members!(starling::core::ClientResponse; variants Cancelled {state}, Error {0}, Inspect {0}, Job {0}, Jobs {0},
    Published {}, Submitted {job, homes, existed}, Tenant {0}, Tenants {0}, Why {0};);
members!(starling::core::CoreConfig; fields boot, claims_max, first_boot, grant_for, jobs_max, margin, name, nodes,
    pace, policies, rehome_after, renew_every, replicas, retain, retain_jobs, rho_milli, runs_images, schedule, seed,
    store;);
members!(starling::core::DiskImage; fields tables;);
members!(starling::core::Input; variants Backend {0}, Client {token, request}, DiskFull {0}, Drain {0}, Flash {0},
    Message {from, message}, Policies {0}, Tick {}, View {0};);
members!(starling::core::Message; variants Answer {0}, Claim {0}, ClaimState {job, epoch, ahead, refused},
    ClaimStateWith {job, epoch, ahead, refused, prospects}, ClaimWith {claim, terms}, Disk {0}, Grant {job, epoch, held,
    contact, series, homes, incarnation}, Held {birth, generation, homes}, Homes {0}, Key {0}, Locate {job}, Located
    {job, birth}, Look {birth}, Register {0}, Reserve {0}, Tenants {0}, TenantsWord {0}, Withdraw {job, epoch};);
members!(starling::core::Now; fields mono, wall;);
members!(starling::core::Output; variants Backend {0}, Event {0}, Flash {0}, Quarantine {why}, Renewed {contact,
    incarnation, sent_at}, Reply {token, response}, Report {queue, contact}, Send {to, message, durable}, Write {0};
    items waits_for_disk;);
members!(starling::core::Peer; items answers_for, counters, disk_confirmed, explain, hint, homes, is_brief,
    knows_tenant, next_deadline, recover, standing, step, view;);
const _: fn() = || drop(<starling::core::Peer>::steps(any(), None));
members!(starling::core::Table; variants Acceptors {}, Attempts {}, Meta {}, Runtime {}; items ALL, name;);
members!(starling::core::Write; fields key, table, value;);
members!(starling::core::acceptor::Acceptor; items counts, forget, forgotten, handle, held_at, hold_chosen, job,
    job_shared, jobs, jobs_after, ledgers, of_key, point, recover, scan, slot;);
members!(starling::core::acceptor::Handled; fields accepted, answer, writes; items key_taken, refused;);
members!(starling::core::acceptor::Room; fields disk_full, jobs_max;);
members!(starling::core::acceptor::Slot; fields accepted, generation, origin, pointer, promised, value;);
members!(starling::core::alerts::Book; items get, holds, looked_for, open, past, step, told;);
members!(starling::core::alerts::Due; fields mark;);
members!(starling::core::alerts::Facts; fields certificate_left, contact_age, disk_free, disk_full, gpus, queued,
    tenants, window;);
members!(starling::core::alerts::Incident; fields also, id, kind, opened, recovered, severity, subject, text, under,
    updated;);
members!(starling::core::alerts::Line; items due;);
members!(starling::core::alerts::Look<'static>; fields book, marks, me, open_elsewhere, rules, senders, silences;);
members!(starling::core::alerts::Marks; items all, n, of, take;);
members!(starling::core::alerts::Seen; fields alert, under;);
members!(starling::core::alerts::Silences; items all, take, until;);
members!(starling::core::alerts::TenantUse; fields tenant, used_milli, waits;);
members!(starling::core::alerts::Turn; variants Graver {0}, Opened {0}, Recovered {0};);
members!(starling::core::alerts::Window; fields commit, gaps, invariants, link_use_milli, lost, placed, schedule, start,
    timeouts;);
members!(starling::core::api::AttemptKey; fields epoch, job;);
members!(starling::core::api::AttemptView; fields age, epoch, gpus, job, name, phase, staging, tenant;);
members!(starling::core::api::Candidate; fields claim, cluster, estimate, fits_ever, fits_now, reasons, report_age,
    score, terms; items words;);
members!(starling::core::api::ClaimView; fields age, gpus, granted, job, owner, priority, starts_in, why;);
members!(starling::core::api::ClientError; variants DiskFull {}, FitsNowhere {nearest, missing}, GroupsFitNowhere {0},
    KeyReused {0}, KeyUndecided {0}, NoHomes {alive, needed}, NoReservation {0}, NoShare {0, 1}, NoSuchJob {0},
    NoSuchTenant {0}, OverQuota {0}, Refused {0}, TooLarge {0}, TooMany {0}, Undecided {of, why}, Unknown {answered,
    needed, job};);
members!(starling::core::api::ClusterState; fields closed, nodes, others, placed, waiting;);
members!(starling::core::api::Durations; fields at_most, count, sum; items add;);
members!(starling::core::api::Event; fields job, kind, spans, tenant, text, took, trace;);
const _: fn() = || drop(<starling::core::api::Event>::new(any(), any(), ""));
members!(starling::core::api::Flash; variants Capacity {cluster, queue}, Drain {cluster, draining}, Leaving {peer}, Look
    {job}, Suspect {cluster};);
members!(starling::core::api::Held; fields cpus, gpus, memory, node;);
members!(starling::core::api::InspectReport; fields attempts, commits, contacts, counters, lease_left, queue,
    queue_oldest, queue_total, records, records_live;);
members!(starling::core::api::JobFilter; fields array, before, limit, prefix, reservations, since, states, tenant,
    touched, until;);
members!(starling::core::api::Look; fields claims, reasons;);
members!(starling::core::api::NodeShare; fields gpus, node;);
members!(starling::core::api::NodesNews; fields images, out, slurm;);
members!(starling::core::api::Pace; fields claim_every_max, claim_for, idle_every, idle_every_max, marks_every,
    places_every, queue_every, sweep_every;);
members!(starling::core::api::StartCommand; fields binding, checkpoint, key, renewed_at, shares, spec, trace;);
members!(starling::core::api::StopReason; variants Cancel {}, Drain {}, Superseded {}, Timeout {};);
members!(starling::core::api::Waiting; fields gpus, jobs;);
members!(starling::core::api::WhyReport; fields clusters, groups, owner, policy, refused, state, summary;);
members!(starling::core::books::Books; items by_model, candidates, fit, free_milli, give, groups, hold, need, new,
    nodes, only, pools, renewed, report, retake, take, totals;);
members!(starling::core::books::Need; fields cpus, gpus, memory, milli, pools; items takes;);
members!(starling::core::books::NodeState; fields cpus, gpus, group, memory, pool; items and, fits, milli, set, whole;);
members!(starling::core::books::Totals; fields cpus, memory, milli;);
members!(starling::core::message::AnswerBody; variants Accepted {ballot}, Forgotten {}, Higher {promised}, Moved
    {generation, homes}, Promise {ballot, accepted}, Refused {why}, State {accepted}, Unknown {};);
members!(starling::core::message::Ballot; fields boot, proposer, round; items install;);
members!(starling::core::message::Claim; fields birth, epoch, image, max_runtime, nodes, priority, resources;);
members!(starling::core::message::DiskLife; fields boot, nonce, start, store;);
members!(starling::core::message::DiskWord; variants Ask {life}, Mark {life, mark}, Seen {nonce, seen};);
members!(starling::core::message::HomesWord; variants Differs {jobs}, Holds {jobs};);
members!(starling::core::message::KeyKnown; variants Asks {}, Job {job, value}, Nothing {}, Promised {rank};);
members!(starling::core::message::KeyWord; variants Ask {key, number}, AskMended {disk}, Mended {disk}, Prepare {key,
    rank, homes}, Promise {key, rank, doubted}, Told {key, number, knows};);
members!(starling::core::message::Origin; variants Contact {0, 1, 2}, Job {0}, Ledger {0, 1}; items homes, key;);
members!(starling::core::message::Prospects; fields front, reserved, starts_in, victims, waits, yields;);
members!(starling::core::message::RecordKey; variants Contact {0}, Job {0}, Ledger {0};);
members!(starling::core::message::RegisterAnswer; fields body, key, op, store;);
members!(starling::core::message::RegisterBody; variants Accept {ballot, value, next, origin}, Forget {}, Prepare
    {ballot, origin}, Read {};);
members!(starling::core::message::RegisterRequest; fields body, generation, key, op, store;);
members!(starling::core::message::SeenDisk; fields boot, mark, nonce;);
members!(starling::core::message::TenantsWord; variants Ask {after}, Tell {cards, more, told};);
members!(starling::core::message::Terms; fields card, gathers, lean, preemptible, token, waited;);
members!(starling::core::placement::Ask<'static>; fields most, now, salt, told, waited;);
members!(starling::core::placement::Estimate; fields assumed, data, data_bytes, egress_usd, image, image_bytes, kwh,
    load, source, start, usd, wait;);
members!(starling::core::placement::Explained; fields cluster, figures, fits_ever, fits_now, reasons;);
members!(starling::core::placement::Index; items best, explain, fits_somewhere, give, heard, never, new, plan_groups,
    plan_groups_now, policies, set_policies, tell_time, update, weights_of;);
members!(starling::core::placement::Pick; fields cluster, fits_now, score, soonest;);
members!(starling::core::placement::Reason; variants ClaimStands {ahead}, Closed {why}, Compliance {wanted, have}, Cpus
    {wanted, have}, CpusBusy {nodes, wanted, free}, DataAbsent {name, size, held_by, cut}, Drains {}, Feature {wanted,
    have}, GpuModel {wanted, have}, GpusApart {nodes, each, free}, GpusBusy {wanted, free, queued}, GpusKept {wanted,
    free, kept, priority}, GpusPerNode {models, wanted, have}, GpusTotal {models, wanted, have}, Label {key, wanted,
    have}, Lost {}, Memory {wanted, have}, MemoryBusy {nodes, wanted, free}, NoImages {}, NotChosen {}, NotReported
    {part}, OlderFirst {}, Partition {wanted, have}, Price {most, have}, Quota {text, passing}, Refused {why}, Region
    {have, wanted}, Reserved {text}, RestsAfter {strikes, left}, Shape {nodes, gpus, cpus, memory, have}, Stale {age},
    Suspect {}, Witness {}, Zone {have, wanted}; items code, distance, passing;);
members!(starling::core::placement::groups::GroupPlan; fields apart, exact, groups, why_not; items summary;);
members!(starling::core::placement::groups::Link; fields bps, rtt_s;);
members!(starling::core::placement::groups::Plan; fields cost, exact, sites;);
members!(starling::core::placement::groups::Problem<'static>; fields cost, groups, link, room, sites, together, traffic;
    items solve;);
members!(starling::core::reserve::ReservePurpose; variants Changed {0}, Seen {0};);
members!(starling::core::reserve::ReserveWord; variants Drop {id}, Held {id, round}, Hold {birth, asked, round}, Not
    {id, round, why, next, later};);
members!(starling::core::ring::Ring; items arcs, homes, order, set_size, shares, steady_homes, update;);
const _: fn() = || drop(<starling::core::ring::Ring>::fill(any(), any(), any(), any(), any(), |_| any()));
members!(starling::core::schedule::Config; fields buffer_milli, buffer_priority, depth, drain_milli, half_life, notice,
    preemption, starve_after, topologies, weights;);
members!(starling::core::schedule::Decision<u64>; variants Grant {key, shares, fragments, why}, Preempt {key,
    victims};);
members!(starling::core::schedule::Request; fields lean, max_runtime, need, preemptible, priority, ranks, since, tenant,
    token; items gpus;);
members!(starling::core::schedule::Running; fields ends, request, shares, started, stopping;);
members!(starling::core::schedule::Scheduler<u64>; items accounts, begins, beyond_buffer, books, buffer, buffered,
    changes, clear_promised, config, decide, decide_one, end, fit_now, held_back_by, in_front, in_order, join, keeps,
    leave, may_be_kept_for, mix_mut, need, new, passes, pinned, place_at_most, plan_promise, promises, prospects, ran,
    renew, repin, reservations, restore_usage, returns, running, set_elsewhere, set_promises, set_standings, set_weight,
    stand, start, stops, take_back, use_of, victims_of, waiting_count, waits, waits_for, yields;);
members!(starling::core::schedule::Standings<u64>; fields borrowed, loans, owns;);
members!(starling::core::schedule::Why; variants Beside {}, EndsBefore {0}, InOrder {}, Reserved {};);
members!(starling::core::schedule::backfill::Kept<'static, u64>; fields moments, withhold;);
members!(starling::core::schedule::backfill::Reservation<u64>; fields at, binding, key, priority, shares;);
members!(starling::core::schedule::elsewhere::Elsewhere<u64>; fields gpus, keeps;);
members!(starling::core::schedule::elsewhere::Keep<u64>; fields gpus, key, pools, priority, since;);
members!(starling::core::schedule::fair::Accounts; items hold, is_empty, known, leave, len, level, name, new, restore,
    set_weight, step, top;);
members!(starling::core::schedule::nodes::Choice<'static>; fields also, mix, topologies;);
members!(starling::core::schedule::nodes::Fit; fields fragments, shares, spread;);
members!(starling::core::schedule::nodes::Mix; items fragments, note, weight;);
const _: fn() = || drop(<starling::core::schedule::nodes::Mix>::of(None));
members!(starling::core::schedule::order::Queue<u64>; items at_least, insert, of, remove;);
const _: fn() = || drop(<starling::core::schedule::order::Queue<u64>>::in_order(any(), any(), any(), |_| any()));
members!(starling::core::schedule::outlook::MeanRuntime; items get, note;);
members!(starling::core::schedule::outlook::Prospect<u64>; fields ahead, key, starts_in;);
members!(starling::core::schedule::preempt::Promised<'static, u64>; fields barred, withhold;);
members!(starling::core::schedule::promised::Promise; fields from, gpus, id, need, shares, tenant, until; items pinned,
    runs;);
members!(starling::core::schedule::promised::Short; fields can, held, next, promised;);
members!(starling::core::schedule::stand::Lack; variants Gpus {wanted, free}, Other {0}, Shape {ranks, room};);
members!(starling::core::schedule::stand::Stand<u64>; variants Behind {0, 1}, BehindBuffer {0}, Buffer {}, Fits {},
    Lacks {0}, Promised {0}, Sends {0};);
members!(starling::core::tenants::Card; fields era, generation, held_by, homes, limits, limits_version, removed, tenant;
    items id;);
members!(starling::core::tenants::SpendReport; fields share, spent, used, waits;);
members!(starling::core::tenants::Standing; fields guaranteed, held, here, weight; items borrowed;);
members!(starling::core::tenants::TenantPurpose; variants Answer {token, tenant}, Begin {token, patch}, Look {}, Share
    {0, 1}, Tend {0};);
members!(starling::core::tenants::TenantReport; fields card, here, ledger;);
members!(starling::core::value::Value; variants Contact {0}, Job {0}, Ledger {0}; items decode, encode, ends,
    generation, homes, installed, job, sealed;);
members!(starling::core::value::ValueError; variants Malformed {0}, NotCertified {}, TooLarge {0}, Version {0};);
members!(starling::model::AttemptSummary; fields cluster, ended_at, epoch, nodes, note, outcome, placed_at,
    started_at;);
members!(starling::model::Birth; fields homes, minter, sequence, tenant; items id, ring_key;);
members!(starling::model::CancelIntent; fields at, by;);
members!(starling::model::CapacityReport; fields backend, container_runtime, labels, nodes, nodes_out, price_milli,
    pue_milli, region, slurm, terms, zone; items COUNT_MAX, MEMORY_MAX;);
members!(starling::model::Checkpoint; fields epoch, uri;);
members!(starling::model::ContactRecord; fields cluster, ext, holder, homes, incarnation, nonce, series, taken_after;
    items apply, reflects;);
members!(starling::model::JobRecord; fields after_met, array, array_of, attempts, birth, cancel, checkpoint, epoch, ext,
    failures, finished_at, generation, group_of, groups, held, hold, key, key_rank, later, losses, losses_in_a_row,
    moved_to, moving, placement, reason, reserve, sealed, spec, state, submitted_at, trace, trace_parent, version; items
    apply, asked, child, child_birth, children, group, group_homes, groups_at, groups_halt, halted, homes, id,
    installed, is_reservation, lost_its_work, new, parts, reflects, touched_by, waits_for;);
members!(starling::model::JobSpec; fields after, array, checkpoint, communication, data, data_sizes, env, groups, hold,
    image, max_runtime, name, nodes, on_lost_contact, placement, preemptible, priority, reserve, resources, retries,
    run, tenant, warn, workdir; items gpus_total, may_be_preempted;);
members!(starling::model::JobState; variants Cancelled {}, Failed {}, Pending {}, Placed {}, Running {}, Succeeded {};
    items as_str, is_final;);
members!(starling::model::LinkSample; fields at, bandwidth_at, bandwidth_bps, direct, loss_ppm, rtt_us, to;);
members!(starling::model::NodeCapacity; fields count, cpus, declared, gpu_memory, gpu_model, gpus, memory, name;);
members!(starling::model::Outcome; variants Cancelled {}, Exited {0}, Lost {}, NotStarted {0}, Refused {0}, Signaled
    {0}, Stopped {0}, TimedOut {}; items is_as_meant;);
members!(starling::model::Placement; fields at, cluster, contact, contact_homes, incarnation, series;);
members!(starling::model::Policies; fields 0; items changes, of;);
members!(starling::model::QueueReport; fields buffer_priority, closed, cpus_free, gpus_buffer, gpus_free, gpus_left,
    gpus_reclaimable, gpus_reserved, gpus_total, keeps, memory_free, queued, queued_gpus, reserved, reserved_more,
    running, waits; items CPUS_FREE_MAX;);
members!(starling::model::Report; fields alerts, build, capacity, contact, data, health, heard_at, images, links, peer,
    queue, store;);
members!(starling::model::Resources; fields cpus, gpu, gpus, memory;);
members!(starling::model::Term; variants Cost {}, Data {}, Energy {}, Load {}, Start {}, Wait {}; items ALL, as_str;);
members!(starling::model::Weights; fields 0; items MAX_MILLI, of;);
members!(starling::model::alert::Alert; fields kind, severity, subject, text; items id;);
members!(starling::model::alert::AlertKind; variants AttemptsLost {}, Certificate {}, Cluster {}, Commits {}, Contact
    {}, Disk {}, DiskSlow {}, EventLog {}, GpusIdle {}, Invariant {}, Isolated {}, Link {}, LinkBusy {}, Other {}, Quota
    {}, ScheduleSlow {}, StartSlow {}; items ALL, as_str, holds, named, todo;);
members!(starling::model::alert::AlertsReport; fields marks, notifiers, open, own, silences; items MARKS_MAX, NAME_MAX,
    NOTIFIERS_MAX, OPEN_MAX, OWN_MAX, SILENCES_MAX, TEXT_MAX, check;);
members!(starling::model::alert::Mark; fields at, id, kind, n, subject, via; items is_open;);
members!(starling::model::alert::Severity; variants Critical {}, Info {}, Other {}, Warning {}; items as_str;);
members!(starling::model::alert::Silence; fields by, made, until, what; items covers;);
members!(starling::model::array::After; fields birth, on;);
members!(starling::model::array::ArrayChange; variants Ended {ranks, at}, Met {which}, Open {to}, Unmet {why, at};);
members!(starling::model::array::ArrayOf; fields index, parent;);
members!(starling::model::array::ArraySpec; fields at_once, ranges; items index, is_empty, len, parse, rank;);
members!(starling::model::array::ArrayState; fields cancelled, ended, failed, ok, opened; items done, has_ended,
    living;);
members!(starling::model::array::End; variants Cancelled {}, Failed {}, Ok {};);
members!(starling::model::array::On; variants Any {}, Fail {}, Ok {}; items as_str, met_by;);
members!(starling::model::array::Range; fields from, step, to;);
members!(starling::model::brought::Brought; fields document, kind, notes;);
members!(starling::model::brought::Kind; variants Kubernetes {}, SkyPilot {};);
members!(starling::model::brought::Refused; fields kind, lines, notes;);
members!(starling::model::config::AlertsConfig; fields certificate, commit, contact_age, disk_low, gpus_used_milli,
    holds, link_loss_milli, link_use_milli, lost_milli, notifiers, notify_after, quota_milli, recover_after, schedule,
    stagger, start; items holds;);
members!(starling::model::config::ApiConfig; fields listen, unix;);
members!(starling::model::config::BackendKind; variants Kubernetes {}, Local {}, Slurm {}; items as_str;);
members!(starling::model::config::CertificateConfig; fields lifetime;);
members!(starling::model::config::Config; fields advertise, alerts, api, backend, certificate, datasets, gpu_sets,
    images, kubernetes, labels, limits, listen, local, name, nodes, policies, price_milli, pue_milli, region, replicas,
    schedule, shutdown, slurm, state, terms, timing, trace, witness, zone; items check, to_toml, without_secrets;);
members!(starling::model::config::DatasetConfig; fields name, path, size;);
members!(starling::model::config::KubernetesBackendConfig; fields context, gpu_names, guard_host, guard_image,
    guard_listen, image, interval, kubeconfig, namespace, node_selector, pending_max, pod_groups, priority_class,
    pull_max, pull_secrets, queue, runtime_class, scheduler, service_account, tolerations;);
members!(starling::model::config::LimitsConfig; fields attempts_kept, claims, disk_reserve, jobs, log_bytes, log_files,
    retain, retain_jobs;);
members!(starling::model::config::LocalBackendConfig; fields cgroups, container_runtime;);
members!(starling::model::config::NotifierConfig; fields kinds, name, severity, through, timeout;);
members!(starling::model::config::ScheduleConfig; fields buffer_milli, buffer_priority, drain_milli, half_life, notice,
    preemption, starve_after, weights;);
members!(starling::model::config::ShutdownConfig; fields deadline, jobs, notice;);
members!(starling::model::config::ShutdownJobs; variants Leave {}, Move {};);
members!(starling::model::config::SlurmBackendConfig; fields account, bin, conf, gpu_names, guard_host, guard_listen,
    interval, notice_signal, options, partition, pending_max, qos, rest, shared, token;);
members!(starling::model::config::Through; variants Command {run}, Webhook {url, headers, ca};);
members!(starling::model::config::TimingConfig; fields gossip_interval, gossip_interval_busy, grace, grant_for, margin,
    probe_every, probe_share_milli, rehome_after, renew_every, rho_milli;);
members!(starling::model::config::TraceConfig; fields ca, otlp;);
members!(starling::model::gpu::Model; fields gb, head, vendor;);
members!(starling::model::gpu::Vendor; variants Amd {}, Huawei {}, Intel {}, Nvidia {};);
members!(starling::model::groups::GroupOf; fields clusters, halt, index, parent;);
members!(starling::model::groups::GroupsChange; variants Begin {epoch, placement, clusters}, Finish {state, reason, at},
    Halt {epoch, why, at}, Over {at}, Place {epoch, placements, homes}, Seen {epoch, started, ended, at};);
members!(starling::model::groups::GroupsState; fields ending, first, homes, placed; items under_way;);
members!(starling::model::groups::PlacedGroup; fields outcome, placement, started;);
members!(starling::model::input::Field; fields node, path; items flag, items, milli, one_or_many, pairs, shown, spelled,
    whole, whole32;);
const _: fn() = || drop(<starling::model::input::Field>::read::<u64>(any(), any(), "", |_| any()));
const _: fn() = || drop(<starling::model::input::Field>::word::<u64>(any(), any(), any()));
const _: fn() = || drop(<starling::model::input::Field>::wrong(any(), any(), ""));
const _: fn() = || drop(<starling::model::input::Field>::wrong_secret(any(), any(), ""));
members!(starling::model::input::Fields; items finish, had, has, missing, of, take;);
members!(starling::model::input::Key; fields name, ready;);
members!(starling::model::input::Mistake; fields key, line, value, want;);
members!(starling::model::input::Mistakes; items add, into_vec, is_empty;);
members!(starling::model::input::Node; fields line, spelling, value;);
members!(starling::model::input::SyntaxError; fields line, message;);
members!(starling::model::input::Value; variants Bool {0}, Float {0}, Int {0}, List {0}, Map {0}, Null {}, Other {},
    Text {0};);
members!(starling::model::invariants::ContactMark; fields holder, incarnation, nonce; items of;);
members!(starling::model::invariants::Invariant; variants I1 {}, I2 {}, I3 {}, I4 {}, I5 {}, I6 {}, I7 {}, I8 {}; items
    counter;);
members!(starling::model::invariants::JobMark; fields cancelled, checkpoint, cluster, epoch, generation,
    losses_and_failures, sealed, state, version; items of;);
members!(starling::model::invariants::LedgerMark; fields adopted, ceiling, generation, limits_version, sealed, total,
    version; items of;);
members!(starling::model::later::Later; items is_empty;);
const _: fn() = || drop(<starling::model::later::Later>::find(&"", any()));
const _: fn() = || drop(<starling::model::later::Later>::write(any(), &"", any()));
members!(starling::model::linear::Interval; fields call, ret;);
members!(starling::model::linear::Register; fields ops;);
members!(starling::model::linear::RegisterOp; variants Read {0}, Write {0};);
const _: () = { fn _methods<T: starling::model::linear::Sequential>() { let _ = T::first; let _ = T::step; } };
members!(starling::model::linear::Verdict; variants GaveUp {steps}, Linearizable {steps}, Not {placed, stuck}; items
    holds;);
members!(starling::model::linear::job::Ask; variants Cancel {}, Get {}, Publish {0}, Submit {};);
members!(starling::model::linear::job::JobHistory; items check, describe, new, that_is_forgotten;);
members!(starling::model::linear::job::Op; fields ask, interval, told;);
members!(starling::model::linear::job::Told; variants Cancelled {0}, NoSuchJob {}, Published {}, Record {0}, Refused
    {0}, Submitted {};);
members!(starling::model::partitions::Needs; fields constraint, partitions; items features_missing, of,
    partitions_missing, script;);
members!(starling::model::partitions::NodeOf<'static>; fields features, gpus, partitions, up;);
members!(starling::model::partitions::NodeSet; fields gpus, name, nodes, up;);
members!(starling::model::partitions::SlurmReport; fields features, features_more, partitions, partitions_more; items
    NAMED_MAX, NAMES_MAX, NAME_MAX;);
const _: fn() = || drop(<starling::model::partitions::SlurmReport>::of(std::iter::empty()));
members!(starling::model::record::Change; variants Array {0}, Cancel {intent}, Close {epoch, outcome, started_at, at,
    note, nodes}, ConfirmLost {epoch, cluster, by, at}, Free {epoch, contact, incarnation, at}, Groups {0}, Move
    {intent}, MoveOver {intent}, Place {placement, epoch}, Publish {checkpoint}, Rebind {epoch, from, to, series,
    homes}, Release {by}, Reserve {0}, Seal {generation, next}, Started {epoch, at, nodes};);
members!(starling::model::record::ContactChange; variants Claim {above, nonce}, Renew {incarnation, nonce}, TakeOver
    {expect, nonce, by};);
members!(starling::model::record::MoveIntent; fields at, by, to;);
members!(starling::model::record::Refused; variants BadHomes {}, Cancelled {}, Final {0}, Held {0}, Here {0}, NoArray
    {}, OldCheckpoint {0}, Placed {0, 1}, Quota {0}, Sealed {0}, Stale {0}, Unbound {};);
members!(starling::model::replay_trace::BadRow; fields line, reason;);
members!(starling::model::replay_trace::Trace; fields bad, bad_count, jobs;);
members!(starling::model::replay_trace::TraceError; variants NoColumn {want, others, have}, NoJobs {bad, first}, Read
    {0}, TooLarge {};);
members!(starling::model::replay_trace::TraceJob; fields at, duration, gpus, group;);
members!(starling::model::report::BuildReport; fields version, wire;);
members!(starling::model::report::ContactReport; fields contact, homes, incarnation, nonce, series;);
members!(starling::model::report::HealthReport; fields boot, cpu_milli, disk_free, disk_full, disk_note, gpu_milli,
    isolated;);
members!(starling::model::report::Inventory; fields items, more; items ITEMS_MAX, NAMES_MAX, size;);
const _: fn() = || drop(<starling::model::report::Inventory>::of(None));
members!(starling::model::report::Item; fields name, size;);
members!(starling::model::report::KeepReport; fields epoch, gpus, job, models, priority, since;);
members!(starling::model::report::Liveness; variants Alive {}, Lost {}, Suspect {}; items as_str;);
members!(starling::model::report::MemberView; fields draining, liveness, peer, report, store, witness; items
    disk_full;);
members!(starling::model::report::NodeOut; fields name, why;);
members!(starling::model::report::NodesOut; fields more, nodes; items NAMED_MAX, TEXT_MAX, counted, is_empty;);
const _: fn() = || drop(<starling::model::report::NodesOut>::of(None));
members!(starling::model::report::ReservedReport; fields confirmed, from, gpus, id, idle, short, tenant, until, used;);
members!(starling::model::report::Terms; fields compliance, egress_milli, egress_to_milli, tariff_milli;);
members!(starling::model::report::View; fields isolated, members;);
members!(starling::model::report_json::StatusReport; fields avg_cpu_usage, avg_gpu_usage, cluster_id, gpu_busy,
    gpu_free, gpu_models, gpu_nodes, last_heartbeat, queued_jobs; items new, parse, to_json;);
members!(starling::model::reserve::Asked; fields from, gpus, models, until; items each, meets, mistake;);
members!(starling::model::reserve::At; variants Any {0}, Named {0}; items count;);
members!(starling::model::reserve::Part; fields cluster, lost;);
members!(starling::model::reserve::ReserveChange; variants Confirm {round, clusters}, End {at}, Lapse {round}, Part
    {cluster, lost}, Refuse {round, why, at};);
members!(starling::model::reserve::ReserveSpec; fields at, from, until; items begins_at_once, length;);
members!(starling::model::reserve::ReserveState; fields parts, round;);
members!(starling::model::sbatch::CommandLine; fields options, rest; items into_script, read, take;);
members!(starling::model::sbatch::Directive; fields line, name, value;);
members!(starling::model::sbatch::SignalWish; fields before, reservation, shell, signal;);
members!(starling::model::spec::CheckpointSpec; fields every, path;);
members!(starling::model::spec::Communication; variants Async {}, None {}, Sync {};);
members!(starling::model::spec::Group; fields name, nodes, resources;);
members!(starling::model::spec::Groups; fields list, traffic;);
members!(starling::model::spec::OnLostContact; fields grace, then;);
members!(starling::model::spec::PlacementSpec; fields clusters, compliance, labels, policy, price_max_milli, regions,
    zones;);
members!(starling::model::spec::Policy; variants Balanced {}, Cheapest {}, DataFirst {}, Fastest {}, Green {}, Spread
    {};);
members!(starling::model::spec::Run; variants Argv {0}, Image {}, Script {0};);
members!(starling::model::spec::Then; variants Fail {}, Restart {};);
members!(starling::model::spec::Traffic; fields from, rate, to;);
members!(starling::model::spec::WarnSignal; variants Hup {}, Int {}, Quit {}, Term {}, Usr1 {}, Usr2 {}; items ALL,
    read, word;);
members!(starling::model::spec::WarnSpec; fields before, command, signal;);
members!(starling::model::spec_input::ParsedSpec; fields after, key, spec;);
members!(starling::model::spec_input::SpecDefaults; fields grace;);
members!(starling::model::spec_input::SpecErrors; variants Empty {}, Foreign {kind}, Mistakes {0}, NotText {at}, Syntax
    {line, message}, TooLarge {bytes}; items mistakes;);
members!(starling::model::staging::Part; fields done, from, kind, name, note, state, to, total; items moved, needed,
    there, words;);
members!(starling::model::staging::PartKind; variants Data {}, Image {}, Other {}, Room {};);
members!(starling::model::staging::PartState; variants Comes {}, Fails {}, Other {}, There {}, Waits {};);
members!(starling::model::staging::PullWords; items bytes, layers, line;);
members!(starling::model::staging::Staging; fields at, parts; items bounded, moved, over;);
members!(starling::model::tenant::Amount; fields cpus, gpu_ms, gpus, memory; items ZERO, is_zero, max, min, minus, of,
    parts, plus, within;);
members!(starling::model::tenant::Binding; fields contact, homes, incarnation, series;);
members!(starling::model::tenant::Escrow; fields bound, share, spent; items at_most, chosen, covers, leaves, spend;);
members!(starling::model::tenant::LedgerChange; variants Limits {limits, removed, reset_hours, expect, nonce}, Reclaim
    {home, nonce}, Seal {generation, next}, Share {home, held, spent, bindings, adopts, nonce};);
members!(starling::model::tenant::LedgerRecord; fields adopted, era, ext, generation, homes, later, limits,
    limits_nonce, limits_version, moved_to, removed, sealed, shares, spent_base, spent_gone, tenant, version; items
    apply, homes, id, installed, is_over, new, reflects, share, spent, total;);
members!(starling::model::tenant::Limits; fields borrow, cpus, gpu_ms, gpus, grace, guaranteed, keep, memory, weight;
    items ceiling, mistake, never_fits;);
members!(starling::model::tenant::LimitsPatch; fields borrow, cpus, gpu_ms, gpus, grace, guaranteed, keep, memory,
    reset_hours, weight; items apply;);
members!(starling::model::tenant::Share; fields bindings, era, grace, held, home, nonce, spent;);
members!(starling::model::topology::Topology; items is_flat, of_sets, spread, tightest;);
members!(starling::model::trace::SpanNote; fields bytes, cluster, epoch, failed, from, name, note, parent, to, under;
    items at, bytes, failed, id, new, of_attempt, parent, under;);
const _: fn() = || drop(<starling::model::trace::SpanNote>::note(any(), ""));
members!(starling::model::trace::TraceParent; fields span, trace;);
members!(starling::runtime::CallError; variants Interrupted {}, Invalid {0}, NoSuchPeer {0}, Stopping {}, Timeout {0,
    1}, Unreachable {0, 1};);
members!(starling::runtime::MemberInfo; fields addresses, name, removed, store, witness;);
const _: () = { fn _methods<T: starling::runtime::PeerHandle>() { let _ = T::about; let _ = T::view; let _ = T::members;
    let _ = T::call; let _ = T::proxy; let _ = T::token_create; let _ = T::member_remove; let _ = T::drain; let _ =
    T::spec_defaults; let _ = T::logs; let _ = T::events; let _ = T::journal; let _ = T::note; let _ = T::tell_alerts;
    let _ = T::settings; let _ = T::log; let _ = T::refusals; let _ = T::metrics; } };
members!(starling::runtime::PeerSettings; fields config, grace, margin, notifiers, replicas, rho_milli;);
members!(starling::runtime::ProxyRequest; fields body, method, uri;);
members!(starling::runtime::ProxyResponse; fields body, content_type, status;);
members!(starling::runtime::SelfInfo; fields api, boot, certificate, draining, listen, mesh, name, started_at, store,
    version;);
members!(starling::runtime::driver::BackendWork; variants Command {0}, Renewed {0, 1, 2};);
members!(starling::runtime::driver::CoreHandle; items call, event_sender, events, fill, input, journal, note, waiting;);
members!(starling::runtime::driver::DriverParts; fields backend, core, name, now, outlet, store;);
const _: () = { fn _methods<T: starling::runtime::driver::Outlet>() { let _ = T::send; let _ = T::flash; let _ =
    T::report; } };
members!(starling::runtime::eventlog::AuditEntry; fields note, prev, seq;);
members!(starling::runtime::eventlog::AuditNote; fields after, at_ms, before, from, object, status, what, who;);
members!(starling::runtime::eventlog::Entry; fields at_ms, job, kind, spans, tenant, text, took_ms, trace; items new;);
members!(starling::runtime::eventlog::EventLog; items audit, audit_entries, audit_verify, counters, feed, flushed,
    history, open;);
const _: fn() = || drop(<starling::runtime::eventlog::EventLog>::event(any(), any::<starling::core::api::Event>(),
    any()));
members!(starling::runtime::eventlog::HistoryFilter; fields job, kind, limit, since_ms, tenant, until_ms; items wants;);
members!(starling::runtime::eventlog::Lines; items append, flush, open, sync, synced;);
members!(starling::runtime::eventlog::Verdict; fields broken, entries, first, head;);
members!(starling::runtime::eventlog::audit::Audit; items append, head, open, sync;);
members!(starling::runtime::gossip::Facet; variants Alerts {0}, Build {0}, Capacity {0}, Contact {0}, Data {0}, Health
    {0}, Images {0}, Links {0}, LinksPage {0, 1}, Members {0}, Queue {0}, Unknown {}; items is_urgent, kind, read,
    urgent, write;);
members!(starling::runtime::gossip::FacetError; variants Absurd {0, 1}, Forged {0}, Key {0}, Malformed {0, 1}, TooLarge
    {0, 1};);
const _: () = { fn _methods<T: starling::runtime::gossip::FacetSigner>() { let _ = T::sign_facet; } };
members!(starling::runtime::gossip::Gossip; items counters, fill, hurry, make_way, phi, publish, receive, register,
    sight, start;);
members!(starling::runtime::gossip::GossipConfig; fields boot, fast, grace, me, mesh, seed, slow; items new;);
const _: () = { fn _methods<T: starling::runtime::gossip::GossipLink>() { let _ = T::send_gossip; } };
members!(starling::runtime::gossip::GossipParts; fields clock, link, members, signer;);
members!(starling::runtime::gossip::Heard; fields facet, generation, peer;);
members!(starling::runtime::gossip::Sighting; fields generation, heartbeat_at, phi_alive;);
members!(starling::runtime::gossip::envelope::DigestEntry; fields gc, heartbeat, id, version;);
members!(starling::runtime::gossip::envelope::Envelope; variants Ack {0}, BadCluster {}, Syn {0, 1}, SynAck {0, 1};
    items parts, read, write;);
members!(starling::runtime::gossip::envelope::EnvelopeError; variants Malformed {0}, TooLarge {};);
members!(starling::runtime::gossip::envelope::KeyWrite; fields key, status, value, version;);
members!(starling::runtime::gossip::envelope::NodeDelta; fields bare_version, from, gc, id, writes;);
members!(starling::runtime::gossip::facet::Place<'static>; fields generation, key, mesh, name, version; items open,
    seal;);
members!(starling::runtime::gossip::screen::Dropped; fields absurd, forged, messages, no_room, stale, strangers;);
members!(starling::runtime::gossip::screen::Screen; fields dropped, generation_reused, got, heard, told; items
    generation, new;);
const _: fn() = || drop(<starling::runtime::gossip::screen::Screen>::clean::<Versioned>(any(), any(), any(), any(),
    any(), any()));
const _: () = { fn _methods<T: starling::runtime::gossip::screen::Version>() { let _ = T::version; } };
members!(starling::runtime::gossip::socket::LinkTransport; fields link, names, pace, received, sent;);
members!(starling::runtime::gossip::socket::Pace; items allows, answered, aside, changed, flash, force, interval,
    members, new;);
members!(starling::runtime::gossip::socket::Sent; fields bytes, messages, paced, shed;);
members!(starling::runtime::liveness::Evidence; fields alone_until, connected, disconnected_at, heard_at, left,
    phi_alive, seen_by_others, suspected_at;);
members!(starling::runtime::liveness::Rules; fields lost_after, suspect_after;);
members!(starling::runtime::liveness::Verdict; fields isolated, liveness;);
const _: () = { fn _methods<T: starling::runtime::members::CaSigner>() { let _ = T::ca_sign; } };
members!(starling::runtime::members::Candidate; fields addresses, can_admit, name, public_key, store, witness;);
const _: () = { fn _methods<T: starling::runtime::members::DurableKv>() { let _ = T::get; let _ = T::scan; let _ =
    T::put_all; let _ = T::put; } };
members!(starling::runtime::members::Entry; fields addresses, can_admit, generation, name, public_key, removed,
    revision, store, witness; items ADDRESSES_MAX, ADDRESS_LEN_MAX, BODY_LEN_MAX, check;);
members!(starling::runtime::members::MemberList; items entries, entry, hash, is_empty, len, line, lines_after,
    lines_beyond, marks, member, members, merge, named, would_take;);
members!(starling::runtime::members::Members; items admit, check, list, load, offer, readdress, rehouse, remove, verify,
    watch;);
members!(starling::runtime::members::MembersError; variants BadSignature {0}, DigestFull {0, 1}, Full {0}, Malformed
    {0}, NameTaken {0}, NoCaKey {}, NoSuchMember {0}, Store {0};);
members!(starling::runtime::members::MemoryKv; items fail_writes;);
members!(starling::runtime::members::Merge; variants Full {}, Known {}, Taken {}, Unverified {};);
members!(starling::runtime::members::Offer; fields refused, taken;);
members!(starling::runtime::members::SignedEntry; items body, claimed_name, entry, sign, verified, wire_len;);
members!(starling::runtime::mesh::Mesh; items counters, fills, members, note_flash, notes_to, phi, publish, receive,
    register, start, view;);
members!(starling::runtime::mesh::MeshConfig; fields gossip, links_every, rules; items new;);
const _: () = { fn _methods<T: starling::runtime::mesh::MeshLink>() { let _ = T::send_gossip; let _ =
    T::watch_connected; let _ = T::links; let _ = T::set_members; } };
members!(starling::runtime::mesh::MeshParts; fields link, members, now, roster, signer;);
members!(starling::runtime::mesh::Roster; items new;);
members!(starling::runtime::reactor::Reactor; items handle, start;);
members!(starling::runtime::store::Batch; fields done, writes;);
const _: fn() = || drop(<starling::runtime::store::Batch>::new(any(), |_| any()));
members!(starling::runtime::store::LogImage; fields bytes; items recover;);
const _: fn() = || drop(<starling::runtime::store::LogImage>::append(any(), None));
members!(starling::runtime::store::Store; items boot, commit, commit_blocking, disk_free, id, is_at, keep_free, metrics,
    open, submit;);
const _: fn() = || drop(<starling::runtime::store::Store>::begin_anew(any(), |_, _| any()));
members!(starling::runtime::store::StoreError; variants Closed {}, Corrupt {0}, Folder {dir, text}, Io {op, text},
    Locked {dir, by}, NewerVersion {dir, found, known}, NoSpace {op, text}, NotAStore {0}, Poisoned {0}, RolledBack
    {0};);
members!(starling::runtime::store::StoreMetrics; fields batches_per_commit, commit_seconds, commits, failed, writes;
    items register;);
members!(starling::runtime::tokens::IssuerParts; fields book, identity, members, now;);
members!(starling::runtime::tokens::JoinError; variants Answer {0}, Identity {0}, Members {0}, Net {0}, NotAToken {},
    Refused {0}, Token {0};);
members!(starling::runtime::tokens::Joined; fields identity, lines;);
members!(starling::runtime::tokens::Joiner<'static>; fields addr, addresses, folder, lifetime, name, store, token,
    witness;);
members!(starling::runtime::tokens::Token; fields ca_fingerprint, id, secret; items from_text, to_text;);
members!(starling::runtime::tokens::TokenBook; items create, load;);
const _: fn() = || drop(<starling::runtime::tokens::TokenBook>::spend::<starling::runtime::tokens::TokenError>(any(),
    any(), any(), any(), || any()));
members!(starling::runtime::tokens::TokenError; variants Busy {}, Expired {}, Random {}, Store {0}, TooMany {}, Ttl {0},
    Unknown {}, Used {};);
members!(starling::runtime::tokens::TokenIssuer; items create, new;);
members!(starling::surface::ApiListeners; fields loopback, reactor, tls, unix;);
members!(starling::surface::api::Address; fields 0;);
members!(starling::surface::api::ApiError; variants Ambiguous {prefix, matches}, BadRequest {0}, Call {0}, Conflict {0},
    Core {0}, Forbidden {0}, Internal {0}, InvalidSpec {0}, Method {0}, NoIncident {0}, NoJob {0}, NoReservation {0},
    NoRoute {0}, NotFound {0}, NotMadeYet {0}, Overloaded {}, Passed {0, 1}, StillHome {0, 1}, TooLarge {0}, TooSlow
    {0}, Unanswered {0, 1}, Unauthorized {}; items code;);
members!(starling::surface::api::Caller; variants Local {0}, Member {0}, Peer {}, Token {};);
members!(starling::surface::api::Watched; fields desk, exported, measures, memory;);
members!(starling::surface::cli::ChaosArgs; fields dir, jobs_per_minute, json, minutes, peers, plan, report, seed;);
members!(starling::surface::cli::Cli; fields command, global;);
members!(starling::surface::cli::Command; variants Audit {0}, Cancel {0}, Chaos {0}, Clusters {0}, Config {0}, Demo {0},
    Doctor {}, Drain {0}, Events {0}, Guard {dir, pod, install}, Incidents {0}, Job {0}, Jobs {0}, Links {}, Logs {0},
    Member {0}, Move {0}, Page {}, Peer {}, Replay {0}, Reservations {0}, Reserve {0}, Run {0}, Silence {0}, Slurm {0},
    Submit {0}, SupportBundle {0}, Tenant {0}, Token {0}, Top {0}, Trace {0}, Undrain {0}, Unreserve {0}, Up {0}, View
    {0}, Wait {0}, Watch {0}, Why {0}, Work {0};);
members!(starling::surface::cli::DemoArgs; fields clusters, dir, json, keep, scenario, seed;);
members!(starling::surface::cli::DemoScenario; variants Acceptance {}, Kill {};);
members!(starling::surface::cli::Failure; variants After {0, 1}, Client {0}, Io {0}, Lines {0, 1, 2}, Usage {0, 1};
    items after, code, document;);
const _: fn() = || drop(<starling::surface::cli::Failure>::usage("", ""));
members!(starling::surface::cli::Global; fields ca, color, json, peer, state, token;);
members!(starling::surface::cli::ReplayArgs; fields clusters, dir, json, limit, seed, speed, trace;);
members!(starling::surface::cli::RunArgs; fields checkpoint, command, cpus, dry_run, env, follow, gpu, gpus, hold,
    image, key, max_runtime, memory, name, nodes, priority, region, retries, tenant, wait;);
members!(starling::surface::cli::Style; fields colour; items bold, dim, heat, new, state, state_as;);
members!(starling::surface::cli::Table; items new, render;);
const _: fn() = || drop(<starling::surface::cli::Table>::row(any(), None));
members!(starling::surface::cli::UpArgs; fields advertise, api, api_tls, backend, config, join, kubeconfig, labels,
    listen, name, namespace, region, state, witness, zone;);
members!(starling::surface::cli::Wiring; fields chaos, demo, guard, replay, up;);
members!(starling::surface::cli::WorkCommand; variants Sleep {ms, ledger}, Train {steps, step_ms, checkpoint_every,
    ledger};);
members!(starling::surface::client::Answer; items chunk;);
members!(starling::surface::client::Client; items new, open, target, text, with_identity;);
const _: fn() = || drop(<starling::surface::client::Client>::get::<u64>(any(), any()));
const _: fn() = || drop(<starling::surface::client::Client>::json::<u64>(any(), any(), any(), any(), any(), any()));
const _: fn() = || drop(<starling::surface::client::Client>::send::<u64>(any(), any(), any(), any()));
members!(starling::surface::client::ClientFailure; variants Api {0, 1}, Broken {0, 1}, Protocol {0, 1}, Setup {0},
    Unreachable {0, 1}, Untrusted {0, 1};);
members!(starling::surface::client::Target; variants Plain {0, 1}, Tls {0, 1}, Unix {0};);
members!(starling::surface::documents::AfterDocument; fields id, met, on;);
members!(starling::surface::documents::AheadDocument; fields age_ms, gpus, job, priority;);
members!(starling::surface::documents::AmountDocument; fields cpus, gpu_hours, gpus, memory_bytes;);
members!(starling::surface::documents::ApartDocument; fields from, link_share, rate, rtt_ms, to;);
members!(starling::surface::documents::ArrayDocument; fields at_once, cancelled, failed, indices, size, succeeded,
    under_way;);
members!(starling::surface::documents::ArrayOfDocument; fields id, index;);
members!(starling::surface::documents::AttemptDocument; fields cluster, ended_at_ms, epoch, nodes, note, outcome,
    placed_at_ms, started_at_ms, work_lost; items remarks;);
members!(starling::surface::documents::AuditList; fields entries, peer;);
members!(starling::surface::documents::AuditVerdict; fields peer, verdict;);
members!(starling::surface::documents::BatchDocument; fields jobs;);
members!(starling::surface::documents::BatchEntry; variants Failed {status, error}, Taken {0};);
members!(starling::surface::documents::CancelDocument; fields id, state;);
members!(starling::surface::documents::CandidateDocument; fields ahead, causes, cluster, estimate, fits_ever, fits_now,
    queue_place, reasons, report_age_ms, score, terms;);
members!(starling::surface::documents::CauseDocument; fields code, passing, text;);
members!(starling::surface::documents::CheckpointDocument; fields epoch, uri;);
members!(starling::surface::documents::ClaimDocument; fields gpus, granted, job, owner, place, priority, starts_in_ms,
    waited_ms, why;);
members!(starling::surface::documents::ClusterDocument; fields age_ms, backend, closed, container_runtime, cpu_use,
    cpus_free_milli, declared, disk_note, draining, gpu_use, gpus, gpus_buffer, isolated, labels, liveness,
    memory_free_bytes, name, nodes, nodes_out, price_usd, pue, queued, queued_gpus, region, reservations,
    reservations_more, running, slurm, version, witness, zone; items new;);
members!(starling::surface::documents::ClusterList; fields clusters, isolated;);
members!(starling::surface::documents::ConfigDocument; fields peer, toml;);
members!(starling::surface::documents::DoctorDocument; fields at_ms, findings, peer;);
members!(starling::surface::documents::Doing; variants Ended {}, Held {}, RunsAgain {}, Starting {}, TakenOver {},
    WaitsGrace {}; items words;);
members!(starling::surface::documents::DrainDocument; fields cluster, draining;);
members!(starling::surface::documents::ErrorBody; fields code, details, hint, message;);
members!(starling::surface::documents::ErrorDocument; fields error;);
members!(starling::surface::documents::EstimateDocument; fields assumed, data_bytes, data_ms, egress_usd, image_bytes,
    image_ms, kwh, load, source, start_ms, usd, wait_ms;);
members!(starling::surface::documents::EventDocument; fields at_ms, job, kind, text, trace;);
members!(starling::surface::documents::Finding; fields about, text, todo, weight;);
members!(starling::surface::documents::GpuCount; fields free, reserved, total;);
members!(starling::surface::documents::GroupDocument; fields cluster, name;);
members!(starling::surface::documents::GroupsDocument; fields apart, exact, groups, why_not;);
members!(starling::surface::documents::HealthDocument; fields ok;);
members!(starling::surface::documents::HistoryEntry; fields entry, peer;);
members!(starling::surface::documents::HistoryList; fields events, unanswered;);
members!(starling::surface::documents::IncidentDocument; fields also, id, jobs, kind, notices, opened_at_ms,
    recovered_at_ms, severity, silenced_until_ms, subject, text, todo, under, updated_at_ms; items new;);
members!(starling::surface::documents::IncidentList; fields open, past;);
members!(starling::surface::documents::InspectDocument; fields core, peer;);
members!(starling::surface::documents::JobDocument; fields after, array, array_of, attempts, cancelled_by, checkpoint,
    cluster, done, epoch, failures, finished_at_ms, gpu, gpus, group_of, groups, homes, id, losses, name, nodes,
    priority, reason, reserve, spec, staging, state, submitted_at_ms, tenant, trace, version; items attempt, new;);
members!(starling::surface::documents::JobGroupDocument; fields cluster, gpus, id, name, nodes, outcome, started;);
members!(starling::surface::documents::JobList; fields jobs, next, truncated, unanswered;);
members!(starling::surface::documents::KeptDocument; fields cluster, lost, says;);
members!(starling::surface::documents::LimitsDocument; fields borrow, cpus, gpu_hours, gpus, grace_ms, guaranteed, keep,
    memory_bytes, weight;);
members!(starling::surface::documents::LinkDocument; fields age_ms, bandwidth_age_ms, bandwidth_bps, direct, from, loss,
    rtt_ms, to;);
members!(starling::surface::documents::LinkList; fields links;);
members!(starling::surface::documents::MemberDocument; fields addresses, liveness, name, removed, store, witness;);
members!(starling::surface::documents::MemberList; fields members;);
members!(starling::surface::documents::Notice; fields at_ms, incident, key, mesh, peer, status, version;);
members!(starling::surface::documents::NoticeDocument; fields at_ms, status, via;);
members!(starling::surface::documents::PeerDocument; fields api, boot, certificate_from_ms, certificate_until_ms,
    disk_full, disk_note, draining, isolated, listen, members, mesh, name, now_ms, settings, started_at_ms, store,
    test_clock, version;);
members!(starling::surface::documents::PublishedDocument; fields epoch, id, uri;);
members!(starling::surface::documents::QueueDocument; fields claims, cluster, total; items new;);
members!(starling::surface::documents::RemovedDocument; fields existed, name, removed;);
members!(starling::surface::documents::ReservationDocument; fields done, finished_at_ms, gpu, gpus, homes, id, name,
    part, reason, state, submitted_at_ms, tenant; items of;);
members!(starling::surface::documents::ReservationList; fields next, reservations, truncated, unanswered;);
members!(starling::surface::documents::ReservePartDocument; fields asked_at, clusters, count, from_ms, until_ms; items
    of;);
members!(starling::surface::documents::ReservedDocument; fields confirmed, from_ms, gpus, id, idle, short, tenant,
    until_ms, used;);
members!(starling::surface::documents::SettingsDocument; fields grace_ms, margin_ms, notifiers, replicas, rho_milli;);
members!(starling::surface::documents::ShareDocument; fields cluster, held, spent_gpu_hours;);
members!(starling::surface::documents::SilenceDocument; fields by, made_ms, until_ms, what;);
members!(starling::surface::documents::SilenceList; fields silences;);
members!(starling::surface::documents::SilencedDocument; fields until_ms, what;);
members!(starling::surface::documents::SpanDocument; fields bytes, cluster, depth, epoch, failed, from_ms, id, name,
    note, parent, peer, to_ms;);
members!(starling::surface::documents::SpendDocument; fields cluster, knows, share, used, waits; items new;);
members!(starling::surface::documents::SubmitDocument; fields existed, hints, homes, id;);
members!(starling::surface::documents::TenantDocument; fields clusters, held, homes, ledger, limits, shares,
    spent_gpu_hours, tenant, unanswered;);
members!(starling::surface::documents::TenantList; fields tenants;);
members!(starling::surface::documents::TokenDocument; fields listen, token, ttl_ms;);
members!(starling::surface::documents::TouchedJob; fields cluster, doing, epoch, id, name, state, tenant, text,
    until_ms, version;);
members!(starling::surface::documents::TouchedList; fields jobs, total, unanswered;);
members!(starling::surface::documents::TraceDocument; fields done, events, from_ms, id, name, reason, spans, state,
    to_ms, trace, truncated, unanswered;);
members!(starling::surface::documents::ViewDocument; fields pools;);
members!(starling::surface::documents::ViewNode; fields children, disk_note, gpus, level, liveness, name, queued,
    running;);
members!(starling::surface::documents::WaitDocument; fields done, job;);
members!(starling::surface::documents::Weight; variants Bad {}, Note {}, Ok {}, Warn {};);
members!(starling::surface::documents::WhyDocument; fields asked, clusters, groups, owner, refused, staging, state,
    summary, weights;);
members!(starling::surface::fleet::Fleet; fields dir, peers; items agree, alive, clusters, jobs, kill, leave, links,
    ready, spawn, stop, submit, terminate, token;);
const _: fn() = || drop(<starling::surface::fleet::Fleet>::start(any(), any(), |_| any()));
members!(starling::surface::fleet::FleetError; variants Agree {0, 1}, Ask {0}, Interrupted {}, Invalid {0}, Io {0, 1},
    Network {0}, Peer {0, 1, 2};);
members!(starling::surface::fleet::FleetPeer; fields client, dir, name; items clock_file, ended, is_up, pid, signal,
    state;);
members!(starling::surface::fleet::Shape<'static>; fields adapt, attempts_kept, clusters, exe, hosts, nodes;);
members!(starling::surface::fleet::acceptance::Acceptance; fields checks, clusters, missing; items holds, show;);
members!(starling::surface::fleet::acceptance::Check; fields check, figures, found, holds, seconds;);
members!(starling::surface::fleet::chaos::Bounds; fields lost, lost_and_more, stopped, stopped_and_more;);
members!(starling::surface::fleet::chaos::ChaosSummary; fields again, attempts, bounds, cancelled, crashes, disk_exits,
    faults, findings, gaps, guards_killed, invariants_broken, left_out, longest_pause_s, lost, malformed, minutes,
    moved, not_final, not_linearizable, operations, operations_open, overlaps, packets, peers, records_succeeded,
    refused, repeats, run_twice, seconds, seed, stale_writes, submitted, succeeded, unanswered, undecided, unexpected,
    unknown, violations; items histories, log, measure, new, text;);
members!(starling::surface::fleet::chaos::Checked; fields broken, open, operations, undecided;);
members!(starling::surface::fleet::chaos::Clocks; items new, set;);
members!(starling::surface::fleet::chaos::Disks; items fill, free, keep;);
const _: fn() = || drop(<starling::surface::fleet::chaos::Disks>::new(None, any()));
members!(starling::surface::fleet::chaos::Fault; variants Again {0}, Apart {0}, Clock {peer, rate_ppm, wall_s}, DiskFull
    {0}, EachInTurn {}, Impair {0}, Kill {0}, KillBoth {0}, KillGuards {0}, OneWay {0, 1}, Pair {0, 1}, Pause {0}, Ring
    {}, Rolling {}, Sleep {0}, Stop {0}, Storm {0}; items acts, hits, lane, loses, ring;);
members!(starling::surface::fleet::chaos::Histories; items check, told, unknown;);
members!(starling::surface::fleet::chaos::Planned; fields at, fault, lasts;);
members!(starling::surface::fleet::chaos::Sent; fields at_us, cancelled, given_up, id, name;);
members!(starling::surface::fleet::chaos::Spread; fields beyond, bound_s, count, median_s, most_s;);
members!(starling::surface::fleet::chaos::Troubles; fields histories, refused, unknown;);
members!(starling::surface::fleet::chaos::Yard; fields checkpoints, exe, grace, ledger; items training;);
members!(starling::surface::fleet::forwarder::Impairment; fields delay, duplicate_percent, loss_percent, seed;);
members!(starling::surface::fleet::forwarder::Packets; fields delayed, doubled, lost;);
members!(starling::surface::fleet::network::Host; fields address, netns;);
members!(starling::surface::fleet::network::Network; fields hosts; items apart, new, set_cuts;);
members!(starling::surface::fleet::network::NetworkError; variants Failed {0}, NotHere {0};);
members!(starling::surface::incidents::Desk; items counts, named, sent, silence, silences;);
members!(starling::surface::incidents::Sent; fields failed, taken;);
members!(starling::surface::incidents::Setup; fields folder, rules;);
members!(starling::surface::incidents::SilenceError; variants Full {};);
members!(starling::surface::ledger::Entry; fields cluster, epoch, from_us, job, kind, pid, rank, step, steps, to_us;);
members!(starling::surface::ledger::Expected; fields job, ranks;);
members!(starling::surface::ledger::Kind; variants Again {}, Begin {}, Checkpoint {}, Done {}, Step {}, Stopped {};);
members!(starling::surface::ledger::Ledger; items add, open;);
members!(starling::surface::ledger::Verdict; fields again, expected, gaps, lost, malformed, moved, notes, overlaps,
    repeats, run_twice, stale_writes, succeeded, unexpected; items holds;);
members!(starling::surface::measure::Histogram; items quantile, since, write;);
members!(starling::surface::measure::Measures; fields kinds, schedule, start; items note;);
members!(starling::surface::otlp::Counters; fields dropped, failures, on, sent;);
const _: fn() = || drop(<starling::surface::otlp::Endpoint>::find(any(), any(), |_| any()));
members!(starling::surface::seams::Mistakes; fields 0;);
members!(starling::surface::web::Memory; items sample, samples;);
const _: () = { fn _methods<T: starling::transport::Admission>() { let _ = T::admitted; let _ = T::admitted_with; let _
    = T::line; } };
members!(starling::transport::Arrivals; items recv, try_recv;);
const _: () = { fn _methods<T: starling::transport::Directory>() { let _ = T::addresses; } };
members!(starling::transport::Identity; items ca_certificate, ca_fingerprint, ca_key, ca_public, ca_sign_bytes,
    create_mesh, install, issued, join, joining_key, mesh, name, open, public, renewal_due, sign, sign_bytes,
    validity;);
members!(starling::transport::IdentityError; variants Bad {0, 1}, Exists {0}, Io {0, 1}, Make {0, 1}, Missing {0},
    NoCaKey {};);
members!(starling::transport::Incoming; variants Core {from, via, messages}, Flash {from, origin, flash}, Gossip {from,
    via, bytes}, Request {from, via, head, send, recv};);
members!(starling::transport::Issued; fields named, nameless;);
const _: () = { fn _methods<T: starling::transport::JoinHandler>() { let _ = T::handle; } };
members!(starling::transport::Net; items bind, block, connected, counters, flash, identity, install, links, local_addr,
    note_transfer, open, reached_through, register, send_core, send_gossip, set_join_handler, set_members, shutdown,
    troubles, unblock, watch_connected;);
members!(starling::transport::NetConfig; fields backoff_max, backoff_min, boot, dial_stagger, dials_max, flash_fanout,
    flash_ttl, hello_timeout, idle_timeout, inbox_bytes, keep_alive, linger, listen, outbox_bytes, probe_every,
    probe_share_milli, store, upkeep_every; items new;);
members!(starling::transport::NetError; variants Bind {0, 1}, Config {0}, Identity {0}, Lost {0}, Stopping {}, Timeout
    {0}, TooLarge {what, got, max}, Unreachable {0}, WrongMesh {0};);
members!(starling::transport::PublicKey; fields 0; items verify_bytes;);
members!(starling::transport::codec::CodecError; variants Kind {0}, Malformed {0}, Short {}, TooLarge {got, max},
    Trailing {0}, Unwritable {0}, Version {0};);
members!(starling::transport::codec::Kind; variants Control {}, Core {}, Flash {}, Gossip {}, Hello {}, Join {}, Probe
    {}, Relay {}, RelayRequest {}, Request {}; items ALL;);
members!(starling::transport::keys::SecretKey; items from_pkcs8, generate, pkcs8, public, sign_bytes;);
