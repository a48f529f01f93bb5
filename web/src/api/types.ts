// Generated from src/manor/model/responses.py by scripts/generate_api_types.py. Do not edit.

export type Responses = {
  "/v1/health": Ok
  "/v1/openapi": Record<string, unknown>
  "/v1/problems": Problems
  "/v1/status": Status
  "/v1/nodes": Record<string, NodeInfo>
  "/v1/roles": Record<string, RoleInfo>
  "/v1/projects": Record<string, ProjectSummary>
  "/v1/projects/{project}": Project
  "/v1/releases/{role}/history": Array<ReleaseInfo>
  "/v1/releases/{role}": Record<string, Origin | null>
  "/v1/volume-sizes/{role}": Record<string, number>
  "/v1/listeners/{role}": Record<string, OpenPorts>
  "/v1/announcements": Array<Announcement>
  "/v1/instances": Array<InstanceInfo>
  "/v1/election": Election
  "/v1/schedule": Envelope
  "/v1/next-schedule": CurrentSchedule
  "/v1/schedules": Array<StoredSchedule>
  "/v1/diff": Diff
  "/v1/default-sandbox": DefaultSandbox
  "/v1/variables": Record<string, Record<string, unknown>>
  "/v1/decisions": Decisions
  "/v1/history": Array<RoundSummary>
  "/v1/history/{id}": Round
  "/v1/history/{id}/replay": Replay
  "/v1/placement": Record<string, NodeOffer>
  "/v1/plan": Diff
  "/v1/explain/{role}": Explanation
  "/v1/shadow/{name}": ShadowResult
  "/v1/action": ActionResult
  "/v1/actions": Record<string, Record<string, unknown>>
  "/v1/render": Ok
  "/v1/forget_role": Ok
  "/v1/last_backup": LastBackup
  "/v1/restore_point": MarkedVolume
  "/v1/backup-readiness": BackupReadiness
  "/v1/delete_volume": Ok
  "/v1/restore": Restored
  "/v1/resign": Ok
  "/v1/recover": Ok
  "/v1/logs/deployments": Array<Deployment>
  "/v1/logs/deployment/{id}": string
  "/v1/logs/changes": Array<ChangeLine>
  "/v1/logs/access/{role}": OutputPage
  "/v1/logs/output/{role}": OutputPage
  "/v1/logs/shipped/{role}": Array<ShippedUpdate>
  "/v1/shipped-conflicts/{role}": Array<ShippedUpdate>
  "/v1/audit": Array<AuditEntry>
  "/v1/certificates": Array<CertificateInfo>
  "/v1/certificates/add": Array<CertificateInfo>
  "/v1/certificates/remove": Array<CertificateInfo>
  "/v1/certificates/renew": Array<CertificateInfo>
  "/v1/projects/{project}/env": ProjectEnv
  "/v1/projects/{project}/env/edit": ProjectEnv
  "/v1/whoami": Caller
  "/v1/login": Caller
  "/v1/logout": Ok
}

export type Kind = "no_leader" | "minority" | "node_dead" | "node_silent" | "node_unmanaged" | "node_forgotten" | "awaiting_schedule" | "verwalter_error" | "network_broken" | "port_closed" | "storage_unavailable" | "storage_degraded" | "storage_full" | "no_failover" | "stale_copy_written" | "role_frozen" | "release_unusable" | "daemon_missing" | "render_failed" | "unplaceable" | "release_worse" | "crash_loop" | "not_ready" | "requests_failing" | "update_rolled_back" | "update_stuck" | "job_failed" | "backup_late" | "certificate_failed" | "certificate_expiring" | "disk_full" | "layer_in_memory" | "memory_low" | "cpu_high" | "clock_skew" | "node_drained" | "version_skew" | "data_missing"

export type ActionQueued = {
  registered: number
}

export type ActionResult = {
  ok: boolean
  message?: string
  error?: string
  volumes?: Array<string>
  has_room?: boolean
  hazards?: Array<string>
  running?: string
  overtaken_by?: string
}

export type Allowances = {
  ports?: Array<[number, number]>
  capabilities?: Array<string>
  networks?: Array<string>
  readonly_paths?: Array<string>
  writable_paths?: Array<string>
  memory?: number | null
  pids?: number | null
  host_ports?: Array<number>
  host_network?: boolean
  direct_ports?: boolean
  set_id?: boolean
}

export type Announcement = {
  id: string
  at: number
  kind: "deployment" | "rollback"
  severity: "info" | "warning"
  role: string
  version: string
  message: string
  command: string
}

export type AuditEntry = {
  at: string
  who: string | null
  document: unknown
  role?: string | null
  from?: string
  method?: string
  path?: string
  status?: number
  result?: string
}

export type BackupReadiness = {
  is_enabled?: boolean
  unnamed?: Array<UnnamedData>
}

export type BackupReport = {
  expected_since?: number
  newest?: Record<string, OffSiteBackup>
  repository_since?: number
  voided?: Record<string, number>
  due?: Record<string, number | null> | null
  continuous?: Record<string, ContinuousBackup>
  obstructed?: Array<string>
  unsaved_copies?: Array<string>
  is_repository_local?: boolean
  is_window_unset?: boolean
  is_enabled?: boolean
}

export type Caller = {
  name: string | null
  role: string | null
  acts_on: Array<string>
}

export type CertificateInfo = {
  domain: string
  role: string | null
  source: "acme" | "own" | null
  not_before: number | null
  not_after: number | null
  due_since: number | null
  retry_at: number | null
  error: string | null
  checksum: number | null
}

export type Change = {
  path: string
  op: "add" | "change" | "remove"
  old: unknown
  new: unknown
}

export type ChangeLine = {
  at: number
  hash: string
  text: string
}

export type ClosedPort = {
  port: string
  cause: string
  remedy: string
  is_deliberate?: boolean
  open_to?: string | null
  deny_command?: string | null
}

export type CommandContainer = {
  since: number
  label?: string | null
  job?: string | null
}

export type ContinuousBackup = {
  spans?: Array<RestorableSpan>
  is_wal?: boolean
  every_s?: number
  has_second_node?: boolean
}

export type Counts = {
  requests?: number
  errors?: number
  crashes?: number
  abandoned?: number
  repeats?: number
  oom_kills?: number
  refusals?: number
}

export type CrashLoop = {
  instances: number
  between_crashes: number
  restarts: number
}

export type CurrentSchedule = {
  hash: string
}

export type Cutover = {
  nodes: Array<string>
  lingers: boolean
  workers: Array<string>
}

export type DataObservation = {
  id?: string
  schemas?: Record<string, string>
  unobserved?: string
  has_ledger?: boolean
  missing_ledger?: string
  file_doubt?: string
  rewritten?: string
  work?: string
  only_start_period?: boolean
  data_sign?: string
}

export type Decision = {
  id: string
  at: number
  reason: string
  changes: Array<string>
  error: string | null
  took_ms: number
  leader: string
  nodes: Array<string>
  has_details: boolean
}

export type Decisions = {
  decisions: Array<Decision>
  truncated: boolean
  unreachable: Array<string>
  has_led: boolean
}

export type DefaultSandbox = {
  roles_from_releases?: boolean
  config?: string | null
  public_key?: string | null
  own_sandboxes?: Array<string>
  allowances?: Record<string, Allowances>
  set_id?: boolean
}

export type Deployment = {
  at: number
  id: string
  role: string
  schedule: string
  result: string
  took_ms: number
  error: string | null
  log: string | null
}

export type Diff = {
  summary: Array<string>
  changes: Array<Change>
}

export type Effect = "down until the node returns" | "moved to another node" | "not watched" | "only reported" | "overlap" | "pause" | "replaced in turn" | "rolled back" | "rolled back if that is safe" | "served by the other nodes"

export type Election = {
  state: string
  epoch: number
  leader: string | null
  votes: number | null
  needed: number
  counted: number
  fresh: boolean
  may_stand: boolean
  counts: Record<string, number>
  packets_dropped: Record<string, number>
  events: Array<ElectionEvent>
}

export type ElectionEvent = {
  at: number
  from: string
  to: string
  epoch: number
  reason: string
}

export type Endpoint = {
  service: string
  target: number
  domain?: string | null
  url?: string | null
  port?: number | null
  udp?: boolean
  loopback?: boolean
  summary?: string | null
}

export type EnvChange = {
  revision: number
  at: number
  by: string
  file: string
  name: string
  action: "added" | "changed" | "removed"
}

export type EnvEntry = {
  file: string
  name?: string
  secret?: string | null
  kind?: "env" | "executable" | "file" | "raw-env"
  position?: number
  revision?: number
}

export type Envelope = {
  hash: string
  timestamp: number
  origin: string
  epoch: number
  ancestors?: Array<[string, number]>
  changes?: Array<string>
  data: Record<string, unknown>
}

export type ErrorResponse = {
  error: string
}

export type Evidence = {
  service: string
  old: Counts
  new: Counts
}

export type ExplainedDaemon = {
  wanted: number
  why: string
  versions: Record<string, number>
  per_node?: number
}

export type ExplainedInstance = {
  name: string
  node: string
  why: string
  state: string | null
  since: number | null
  restarts: number
  error: string | null
}

export type Explanation = {
  daemons: Record<string, ExplainedDaemon>
  instances: Array<ExplainedInstance>
  missing: Array<Unplaced>
  update: string | null
  bad_versions: Record<string, string>
  log: Array<string>
}

export type FailedVersion = {
  reason: string
  entries: Array<string>
  manual?: boolean
  cannot_start?: boolean
  dead_nodes?: Array<string>
  shared?: boolean
}

export type FrontProxy = {
  address?: string
  http_port: number
  https_port: number
}

export type Guarantee = {
  topic: Topic
  services: Array<string>
  effect: Effect
  detail?: string
  remedy?: string
  uses_host?: boolean
  max_wait_s?: number
  node_count?: number
  loss?: string
}

export type HeldVolume = {
  generation?: number
  is_done?: boolean
  error?: string
  is_mapped?: boolean
  is_usable?: boolean
  exists?: boolean
  is_busy?: boolean
  size?: number
  used_percent?: number
  swapped?: string
  kept?: string
  damage?: number
}

export type ImageSource = {
  image?: string | null
  build?: string | null
}

export type IngressFault = {
  text: string
  port?: string | null
  domain?: string | null
  roles?: Array<string>
  is_port_change?: boolean
}

export type IngressStatus = {
  routes?: number | null
  faults?: Array<IngressFault>
  is_enabled?: boolean
  is_reloaded?: boolean
  options?: number | null
  balancing?: number | null
  in_maintenance?: Array<string> | null
  certificates?: number | null
  pages?: Record<string, number> | null
  failed_requests?: Record<string, Record<string, number>>
  undecided_schemes?: Array<string>
  asset_services?: Array<string> | null
  assets?: Record<string, number> | null
  front_proxy?: FrontProxy | null
  taken_ports?: Array<string>
}

export type Instance = {
  state: string
  since: number
  restarts?: number
  image?: string
  address?: string | null
  overlay_address?: string | null
  listening?: boolean
  error?: string | null
  exit_status?: number | null
  hostname?: string
  check_cannot_run?: boolean
  check_failed?: boolean
  writes_to_host?: boolean
  hook_failed?: boolean
  database?: string
  drained?: boolean
  open_ports?: ListeningPorts
  start_ms?: number
  passed_first_check?: boolean
  crashed_after_ms?: number
  crash_loop?: boolean
  failed_starts?: number
  stores?: Array<Store>
  starts_empty?: boolean
  awaits_schedule?: boolean
  unsaved?: Array<string>
}

export type InstanceInfo = {
  name: string
  role: string
  daemon: string
  process: string
  version: string
  node: string
  state: "failing" | "pending" | "ready" | "starting" | "stopping" | "unknown"
  since: number | null
  restarts: number
  error: string | null
  exited: boolean
  crash_loop: boolean
  between_crashes: boolean
  cannot_start?: boolean
  layer_bytes?: number
}

export type Job = {
  status: string
  exit?: number | null
  last_line?: string
  started?: number
  ended?: number | null
}

export type JobInfo = {
  schedule: string | null
  next_at: number | null
  running: boolean
  last: JobRun | null
  waits_for_node?: string
  unplaced_reason?: string
}

export type JobRun = {
  id: string
  node: string
  status: string
  exit: number | null
  last_line: string
  started: number
  ended: number | null
}

export type KilledServer = {
  id: string
  instance: string
  volume: string
  grace_s: number
}

export type LastBackup = {
  running: boolean
  error: string | null
}

export type LayerUsage = {
  bytes: number
  disk: string
  is_in_memory?: boolean
  is_unwritten?: boolean
}

export type Leader = {
  id: string
  name: string
  hostname: string
  address: string | null
}

export type ListeningPorts = {
  reachable?: Array<number>
  loopback?: Array<number>
}

export type MarkedVolume = {
  running: boolean
  error: string | null
  method: string
  snapshot: string
  doubt: string
}

export type NetworkStatus = {
  error?: string | null
  overlay_error?: string | null
  forwarding_error?: string | null
  peer_faults?: Array<PeerFault>
  checked_ports?: Array<string>
  closed_ports?: Array<ClosedPort>
  bypassing_ports?: Array<ClosedPort>
}

export type NodeInfo = {
  id: string
  name: string
  address: string | null
  self: boolean
  state: "alive" | "dead" | "suspect" | "unmanaged"
  silence_ms: number | null
  errors: Record<string, string>
  report: NodeReport | null
  mode: NodeMode
  instances: number
  former_ids: Array<string>
  ambiguous: boolean
}

export type NodeMode = {
  mode: string
  since: number | null
  until: number | null
  drained: boolean
}

export type NodeOffer = {
  reported: boolean
  labels: Record<string, string>
  capacity: Record<string, number>
  is_dead: boolean
}

export type NodeReport = {
  state_format?: number
  ingress_format?: number
  features?: Array<string> | null
  id: string
  hostname: string
  version?: string
  protocol?: number
  at: number
  schedule?: string | null
  roles?: Record<string, RoleReport>
  orphaned_roles?: Array<string>
  errors?: Record<string, string>
  machine?: Record<string, unknown>
  sandboxes?: Record<string, Sandbox>
  instances?: Record<string, Instance> | null
  jobs?: Record<string, Job>
  default_sandbox?: boolean
  container_format?: number
  routes_generation?: number
  ingress?: IngressStatus | null
  network?: NetworkStatus | null
  prepared_images?: Array<string> | null
  data_observations?: Record<string, DataObservation> | null
  backups?: BackupReport | null
  volume_operations?: Record<string, Progress> | null
  commands?: Record<string, CommandContainer> | null
  failed_deliveries?: Array<string> | null
  supervisor_stopped?: boolean
  boot_id?: string
  reboot_pending?: boolean
  storage?: StorageReport | null
  killed_servers?: Array<KilledServer>
  layers?: Record<string, LayerUsage>
  abandoned_locks?: Array<string>
}

export type OffSiteBackup = {
  ts: number
  volume_id?: string
  drill_passed?: boolean | null
  generation?: number
  set_id?: string
  has_database?: boolean
  is_manual?: boolean
}

export type Ok = {
  ok: boolean
}

export type OpenPorts = {
  ports: Array<number>
  loopback_ports: Array<number>
  ready_for_ms: number
}

export type Origin = {
  deployer: string
  deployed_at: number
  repository?: string | null
  directory?: string
  branch?: string | null
  commit?: string | null
  subject?: string | null
  committed_at?: number | null
  ancestors?: Array<string>
  dirty?: boolean
  holds_connections?: boolean
  root_commit?: string | null
  compose_file?: string | null
  merged_files?: Array<string>
  env_files?: Array<string> | null
  env_revision?: number | null
  variables?: Array<VariableSource> | null
  guarantees?: string | null
  new_values?: Record<string, Array<string>>
  image_inputs?: Record<string, string>
  release_inputs?: string | null
  rehearsal?: Array<RehearsalLine>
}

export type OutputLine = {
  at: number
  instance: string
  text: string
  context?: boolean
  partial?: boolean
  follows_gap?: boolean
}

export type OutputPage = {
  lines: Array<OutputLine>
  next: string
  truncated?: boolean
  more?: boolean
  warnings?: Array<string>
  instances?: Array<string>
  filtered?: boolean
}

export type Partition = {
  total: number
  responsive: number
  majority: boolean
  minority_allowed: boolean
}

export type PeerFault = {
  peer: string
  text: string
}

export type Period = {
  since: number
  until?: number | null
}

export type PoolHealth = {
  error?: string
  down?: Array<string>
  is_clean?: boolean
  is_recovering?: boolean
  is_nearly_full?: boolean
  capacity?: number
  images?: Record<string, number>
  unmapped?: Array<string>
}

export type Problem = {
  kind: string
  severity: "critical" | "warning"
  role: string | null
  subject: string | null
  node: string | null
  nodes: Array<string>
  since: number
  message: string
  remedy: string
  command: string | null
  errors: Record<string, string>
  instances: Record<string, Array<string>>
  domains: Array<string>
  part_of: ProblemKey | null
  is_redundant: boolean
}

export type ProblemKey = {
  kind: string
  role: string | null
  subject: string | null
}

export type Problems = {
  at: number
  problems: Array<Problem>
}

export type Progress = {
  stage?: number
  error?: string
  deferred?: Array<string>
  kept?: Record<string, string>
  waits_for?: string
}

export type Project = {
  endpoints: Array<Endpoint>
  replacing: Record<string, string>
  stopped?: Array<string>
  role: RoleInfo
  services: Array<ServiceStatus>
  images: Record<string, ImageSource>
  volumes: Array<VolumeInfo>
  releases: Array<ReleaseInfo>
  guarantees?: Array<Guarantee>
  backup_advice?: string | null
  written_volumes?: Record<string, Array<string>>
}

export type ProjectEnv = {
  entries?: Array<EnvEntry>
  history?: Array<EnvChange>
}

export type ProjectSummary = {
  endpoints: Array<Endpoint>
  replacing: Record<string, string>
  stopped?: Array<string>
}

export type Protection = {
  level?: ProtectionLevel
  can_restore?: boolean
  full_backup_ts?: number | null
}

export type ProtectionLevel = "continuous" | "none" | "off-site" | "same disk" | "saved file" | "second node"

export type QuietInfo = {
  source: string
  stopped: Array<string>
}

export type RehearsalLine = {
  text: string
  is_warning?: boolean
}

export type ReleaseInfo = {
  version: string
  result: "current" | "deploying" | "failed" | "inactive" | "refused" | "replaced" | "rolled back"
  reason?: string | null
  rolled_back_by?: string
  origin?: Origin | null
  kept?: boolean
  periods?: Array<Period>
  verdict?: Verdict | null
  follows?: string | null
  changes?: Array<ServiceChange> | null
  rollback_effects?: Array<string>
}

export type Replay = {
  same: boolean
  error: string | null
  difference: Diff | null
}

export type RestorableSpan = {
  since: number
  until?: number | null
  is_wal?: boolean
}

export type Restored = {
  ok: boolean
  hash: string
  timestamp: number
}

export type RoleInfo = {
  nodes: Array<string>
  sandbox: string | null
  version: string | null
  versions: Array<string>
  rollback_to?: string | null
  wanted: number
  ready: number
  completed: number
  given_up: Record<string, string>
  crash_loops: Record<string, CrashLoop>
  unproven: Record<string, number>
  cutover: Cutover | null
  title: string | null
  error: string | null
  waits_for: string | null
  wait_info?: WaitInfo
  failed_versions: Record<string, FailedVersion>
  bad_versions: Record<string, string>
  failed: Record<string, string | null>
  orphaned: Array<string>
  unplaced: Record<string, number>
  unplaced_reasons: Record<string, string>
  volume_waits: Record<string, VolumeWait>
  missing_daemons: Record<string, string>
  update: Update | null
  verdict: Verdict | null
  unchanged_deployment?: UnchangedDeployment | null
  jobs: Record<string, JobInfo>
  up_timeout_s: number | null
  restart_error: string | null
  maintenance_services: Array<string>
  quiet?: QuietInfo
  declared_by: string | null
  with: Array<string>
  volumes: Record<string, string>
}

export type RoleReport = {
  ok: boolean
  deployment: string
  at: number
  error?: string | null
}

export type Round = {
  id: string
  reason: string
  input: unknown
  schedule?: Record<string, unknown> | null
  log?: string
  answers?: Record<string, unknown>
  error?: string | null
  took_ms?: number
  engine?: string
  sources?: string
  shadows?: Record<string, unknown>
}

export type RoundSummary = {
  id: string
  at: number
  reason: string
  changes: Array<string>
  error: string | null
  took_ms: number
}

export type RunInfo = {
  name: string
  service: string
  node: string
  instance: string
  since: number
  is_job: boolean
}

export type Sandbox = {
  images?: Record<string, string | null>
  incoming?: Record<string, number>
  volumes?: Array<string> | null
  free_gib?: number
  fences?: Record<string, number>
  written_copies?: Array<string>
}

export type SavedCopy = {
  ts: number
  place: string
  size: number
}

export type SchedulerStatus = {
  engine: string | null
  directory: string | null
  hash: string | null
  last_ms: number
  rounds: number
  failures_in_row: number
  warnings: Array<string>
  shadows: Record<string, ShadowStatus>
}

export type ServiceChange = {
  service: string
  kind: "added" | "reconfigured" | "removed" | "scaled" | "updated"
  detail?: string | null
}

export type ServiceStatus = {
  project: string
  service: string
  state: "completed" | "failing" | "job" | "running" | "starting" | "stopped" | "stopping" | "unknown" | "unplaced"
  ready?: number
  wanted?: number
  manual_count?: number | null
  scaled_by?: string | null
  error?: string | null
  published?: Array<string>
  maintenance?: boolean
  kept_quiet?: boolean
  instances?: Array<InstanceInfo>
  job?: JobInfo | null
  runs?: Array<RunInfo>
}

export type ShadowResult = {
  schedule: Record<string, unknown> | null
  error: string | null
  last_ms: number
  difference?: Diff
}

export type ShadowStatus = {
  ok: boolean
  error: string | null
  last_ms: number
}

export type ShippedUpdate = {
  volume: string
  at: number
  databases?: Array<string>
  conflicts?: Array<string>
  blocked?: Array<string>
  unlisted?: number
  missed?: Array<string>
  replaced_dir?: string | null
  left?: Array<string>
  left_count?: number
}

export type Status = {
  version: string
  id: string
  name: string
  hostname: string
  cluster: string
  leader: Leader | null
  state: string
  epoch: number
  partition: Partition
  schedule_id: string | null
  schedule_status: string
  roles: number
  failed_roles: Array<string>
  orphaned_roles: Array<string>
  silent_members: Array<string>
  forgotten_nodes: Array<string>
  scheduler: SchedulerStatus
  errors: Record<string, string>
}

export type StorageReport = {
  is_running?: boolean
  servers?: Array<string>
  reserved_memory?: number
  pool?: PoolHealth | null
  held?: Record<string, HeldVolume>
  on_disk?: Array<string>
}

export type Store = {
  engine: string
  volume: string
  mounted: string
  directory?: string
  log?: string
}

export type StoredBackup = {
  ts: number
  file: string
  hosts: Array<string>
}

export type StoredSchedule = {
  hash: string
  timestamp: number
}

export type Topic = "bad release" | "node failure" | "update"

export type UnchangedDeployment = {
  version: string
  commit?: string | null
  env_revision?: number | null
  skipped?: Array<string>
  number?: number
}

export type UnnamedData = {
  sandbox: string
  service: string
  path: string
  is_anonymous: boolean
}

export type Unplaced = {
  daemon: string
  count: number
  nodes: Record<string, string>
}

export type Update = {
  from: string
  to: string
  step: string | null
  direction: string
  paused: boolean
  waits_for: string | null
  reason?: string | null
  percent?: number | null
  rollback?: boolean
  holding?: boolean
  overdue?: string
  unready?: string
  unready_entry?: string
  kept_because?: string
  awaits_fix?: boolean
  phase?: string
}

export type VariableSource = {
  file?: string
  names: Array<string>
  overrides?: Array<string>
  is_service_file?: boolean
}

export type Verdict = {
  version: string
  compared_with: string
  outcome?: "inconclusive" | "passed" | "rolled back" | "superseded" | "watching" | "worse"
  since: number
  until?: number | null
  reason?: string | null
  service?: string | null
  fallback?: string | null
  kept_because?: string | null
  evidence?: Array<Evidence>
  hangs?: boolean
  refuses?: boolean
  unmeasured?: boolean
  only_reports?: boolean
  only_reports_because?: string | null
}

export type VolumeInfo = {
  name: string
  node?: string | null
  copies?: Array<string>
  users?: Array<string>
  backups?: Array<StoredBackup>
  size?: number | null
  id?: string
  generation?: number
  lost?: boolean
  off_site?: OffSiteBackup | null
  saved?: SavedCopy | null
  replicated?: boolean
  next_off_site?: number | "never" | "unknown"
  spans?: Array<RestorableSpan>
  is_repository_local?: boolean
  protection?: Protection
}

export type VolumeWait = {
  cause: "gone" | "locked" | "node_dead" | "split" | "unpinned"
  volume: string
  node?: string | null
  stale?: Array<string>
}

export type WaitInfo = {
  kind: string
  subject: string
  detail: string
}
