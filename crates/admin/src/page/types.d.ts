// What the page reads: the parts of /status, /overview, /dead-letters, /events, /event and /timers that its scripts use.

export type Condition = 'good' | 'attention' | 'stuck' | 'unknown';
export type Part = 'timers' | 'outbox' | 'stream' | 'relay' | 'consumer' | 'durable consumer' | 'webhooks' | 'target';

export interface Status {
  version: string;
  ready: boolean;
  reason: string | null;
  code?: string | null;
  hint?: string | null;
  standby?: boolean;
  actions?: boolean;
  paused?: { by: string; reason: string | null; at: string } | null;
  polling?: boolean;
  lag_bytes?: number | null;
  dispatch?: { consumers: Dispatched[] };
  source?: { fault: { code: string; message: string } | null };
}

export interface Dispatched {
  name: string;
  database: string;
  state: string;
  results: Record<string, { finished: number; failed: number; microseconds: number | null }>;
}

export interface Stage {
  part: Part;
  name: string;
  condition: Condition;
  state: string;
  count: number | null;
  backlog: string | null;
  lag_seconds: number | null;
}

export interface Owner {
  part: Part;
  name: string;
  database?: string | null;
}

export interface Problem extends Owner {
  condition: Condition;
  what: string;
  hint: string | null;
  has_events: boolean;
}

export interface Consumer {
  name: string;
  database: string;
  stream: string;
  owner: string | null;
  waiting: number;
  dead_letters: number;
  lag_messages: number | null;
  lag_seconds: number | null;
  gap: string | null;
  failing: number;
  postponed: number;
  causes: { cause: string }[];
  // Only a consumer of workers has these.
  types?: string[];
  workers?: number | null;
  fair?: boolean;
  handlers?: Handler[];
  paused_types?: string[];
  pause_notes?: Record<string, string>;
  unprocessed?: Unprocessed | null;
}

export interface Unprocessed {
  events: number;
  by_type: Record<string, number>;
  is_complete: boolean;
}

export interface Handler {
  types: string[];
  paused_types: string[];
  limits: string | null;
  state: string;
  paused_until: string | null;
}

export interface DurableConsumer {
  name: string;
  subjects: string[];
  waiting: number;
  lag_seconds: number;
  stuck_on: { sequence: number; deliveries: number | null } | null;
}

export interface Target {
  name: string;
  tenant_id: string | null;
  all_tenants: boolean;
  host: string | null;
  state: string;
  paused: boolean;
  pause_cause: 'gone' | 'outage' | null;
  pause_note?: string;
  delivered: number;
  waiting: number;
  waiting_since: string | null;
  dead_letters: number;
  last_failure_at: string | null;
  last_reason: string | null;
  last_status: number | null;
}

export interface Overview {
  read_at: string;
  process: string;
  actions: boolean;
  needs_token: boolean;
  command_flags: string;
  stages: Stage[];
  problems: Problem[];
  consumers: Consumer[];
  durable_consumers: DurableConsumer[];
  webhooks: { owner: string | null; target_count: number; targets: Target[] } | null;
}

export interface Letter {
  letter: number;
  state: string;
  reason: string;
  error: string;
  id: string | null;
  aggregate_type: string | null;
  aggregate_id: string | null;
  event_type: string | null;
  set_aside_at: string;
  attempts: number;
}

export interface LetterDetails extends Letter {
  headers: string | null;
  payload?: string | null;
  hint?: string;
  stack: string | null;
  last_tries: { attempt: number; at: string; error: string }[];
  history: { at: string; by: string; did: string; reason?: string }[];
}

export interface Step {
  name: string;
  database?: string | null;
  state: string;
  what: string;
  hint?: string | null;
  attempts?: number | null;
  letter?: number | null;
  behind?: string | null;
  resume?: string | null;
  paused?: boolean;
}

// Not a part of an answer: a step of any part, as the page shows it.
export interface WayStep extends Step {
  part: Part;
  title: string;
}

export interface Names {
  id: string;
  type: string | null;
  aggregate: string | null;
  tenant_id: string | null;
}

export interface Summary extends Names {
  at: string | null;
  sequence: number | null;
  state: string;
  meaning: string;
  other_stream?: string;
  dead_letter: { letter: number; state: string; error: string } | null;
  consumers: Step[];
  targets: Step[];
  passed_over: { part: Part; name: string; why: string }[];
  more_passed_over: number;
  unwanted: string | null;
}

export interface Timer {
  due_at: string | null;
  refusal: string | null;
  paused: boolean;
}

export type ListedTimer = Names & Timer;

export interface WaitingTimer extends Timer {
  id: string;
  type: string;
  aggregate_id: string;
  tenant_id: string | null;
  key: string;
  every: string | null;
  zone: string | null;
}

export interface TimerListing {
  timers: WaitingTimer[];
  total: number;
}

export interface RelayAnswer {
  reason: string | null;
  ready?: boolean;
  hint?: string | null;
}

export interface Searched {
  back_to: string | null;
  messages: number;
  of: number;
  before: number | null;
  whole_outbox: boolean;
}

export interface Listing {
  events: Summary[];
  timers: ListedTimer[];
  relay: RelayAnswer | null;
  searched: Searched | null;
  unread: string[];
  warnings: string[];
}

export interface Trace extends Summary {
  timer: Timer | null;
  copies: { run: string; stored_at: string }[];
  relay: RelayAnswer | null;
  unread: string[];
  warnings: string[];
  headers?: string | null;
  payload?: string | null;
}

// Not a part of an answer: the texts of the dialog that asks for the token.
export interface Prompt {
  title: string;
  what: string;
  verb: string;
}

export interface Verdict {
  state: 'ready' | 'not-ready' | 'paused' | 'standby' | 'attention' | 'unknown';
  title: string;
  reason: string;
  hint?: string | null | undefined;
}
