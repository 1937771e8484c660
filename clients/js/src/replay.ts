// Merged replay: the stored rows of several streams, in the order of event time.

import { Backoff, type RetryOptions } from "./backoff.js";
import { ConnectionError, RequestError, StreamcastError } from "./errors.js";
import { type EncodedSelection, type Filter, type KeyChange, type StreamSelection, encodeChange, encodeSelections } from "./filter.js";
import { type Authorization, HttpApi, brokerUrl, responseError } from "./http.js";
import { parseJson, stringifyJson } from "./json.js";
import { LineReader } from "./lines.js";
import { type Message, parseMessage } from "./message.js";
import { timeParameter } from "./time.js";

const END = '{"end":true}';
const MAX_TIMER_MS = 2 ** 31 - 1;
/** A line is `[stream,time,frame]`. The time is in nanoseconds, and null if the row has none. */
const LINE_START = /^\[("[^"\\]*(?:\\.[^"\\]*)*"),([^,]+),/;

export interface ReplayOptions extends RetryOptions {
  /** The range of event times. Each is a `Date`, an RFC 3339 time, or a duration before now such as `"5m"`. */
  since?: Date | string;
  until?: Date | string;
  /** The filter and the columns of the streams that have none of their own. */
  where?: Filter;
  columns?: string[];
  /** Starts after the row with this {@link MergedReplay.cursor}. */
  after?: string;
  /** Delivers the rows at this multiple of their recorded pace, instead of at full speed. */
  speed?: number;
  authorization?: Authorization;
  /** Ends the replay. The iteration throws the signal's reason. */
  signal?: AbortSignal;
}

/** The request. The broker returns it with its patterns, times and end offsets resolved, and that version resumes the replay. */
interface ReplayRequest {
  streams: { stream: string }[];
  since?: string | null;
  until?: string | null;
}

interface ReplayResponse {
  lines: LineReader;
  controller: AbortController;
  hasRows: boolean;
}

/** Resolves after `delayMs`, or earlier once `signal` is aborted. */
function sleep(delayMs: number, signal: AbortSignal): Promise<void> {
  const { promise, resolve } = Promise.withResolvers<void>();
  const wake = () => {
    clearTimeout(timer);
    signal.removeEventListener("abort", wake);
    resolve();
  };
  const timer = setTimeout(wake, signal.aborted ? 0 : Math.min(Math.ceil(delayMs), MAX_TIMER_MS));
  signal.addEventListener("abort", wake);
  return promise;
}

/**
 * The rows that were stored when the replay began, for one `for await` loop. Rows with equal times are ordered by stream name,
 * then by offset. An interruption is resumed without a gap or a duplicate. The messages are those of a subscription.
 */
export class MergedReplay<Row = Record<string, unknown>> implements AsyncIterable<Message<Row>> {
  readonly #api: HttpApi;
  readonly #options: ReplayOptions;
  readonly #selections: EncodedSelection[];
  readonly #backoff: Backoff;
  readonly #end = new AbortController();
  readonly #signal: AbortSignal;
  readonly #iterator = this.#messages();
  #request: ReplayRequest;
  #isResolved = false;
  #response: ReplayResponse | undefined;
  /** The latest request, until it has its answer. Each waits for the one before, and no row is delivered meanwhile. */
  #requesting: Promise<unknown> | undefined;
  #last: { time: string; message: Message<Row> } | undefined;
  /** When the first row was delivered, and its event time, both in milliseconds. */
  #origin: { deliveredAt: number; time: number } | undefined;

  constructor(url: string | URL, streams: StreamSelection | readonly StreamSelection[], options: ReplayOptions = {}) {
    if (!((options.speed ?? 1) > 0)) throw new RangeError("speed must be positive");
    this.#api = new HttpApi(brokerUrl(url), options.authorization);
    this.#options = options;
    this.#selections = encodeSelections(streams, options);
    this.#request = { streams: this.#selections, since: timeParameter(options.since), until: timeParameter(options.until) };
    this.#backoff = new Backoff(options);
    this.#signal = AbortSignal.any([this.#end.signal, options.signal ?? []].flat());
  }

  /** The place of the last delivered row, for the option `after`. */
  get cursor(): string | undefined {
    return this.#last ? `${this.#last.time}/${this.#last.message.stream}/${this.#last.message.offset}` : this.#options.after;
  }

  [Symbol.asyncIterator](): AsyncIterator<Message<Row>, void> {
    return this.#iterator;
  }

  /** Changes the keys from the next row on. After a refusal, the replay continues as before. */
  async change(change: KeyChange): Promise<void> {
    const text = encodeChange(change, this.#selections), { stream: only = "*" } = change;
    const isNamed = (name: string) => this.#selections.some(({ stream }) => stream === name);
    const matches = (name: string) => name.startsWith(only.slice(0, -1)) && !isNamed(name);
    const isChanged = (name: string) => change.stream === undefined || (only.endsWith("*") ? matches(name) : name === only);
    await this.#inTurn(async () => {
      if (!this.#isResolved) await this.#open(this.#request);
      const streams = this.#request.streams.map((each) => (isChanged(each.stream) ? { ...each, change: text } : each));
      await this.#open({ ...this.#request, streams });
    });
  }

  /** Ends the iteration. */
  close(): void {
    this.#end.abort(new StreamcastError("the replay is closed"));
  }

  #inTurn(request: () => Promise<void>): Promise<void> {
    const result = (this.#requesting ?? Promise.resolve()).then(request);
    const settled: Promise<unknown> = Promise.allSettled([result]).then(() => this.#requesting === settled && (this.#requesting = undefined));
    this.#requesting = settled;
    return result;
  }

  /** Replaces the response by one that continues after the last row. */
  async #open(request: ReplayRequest): Promise<void> {
    const body = stringifyJson({ replay: { ...request, after: this.cursor, mayStopEarly: true }, format: "ndjson" });
    // Each response takes one of the broker's query slots.
    this.#dropResponse();
    for (;;) {
      const controller = new AbortController();
      try {
        const response = await this.#api.request("POST", "v1/query", AbortSignal.any([this.#signal, controller.signal]), body);
        const lines = new LineReader(response.body!);
        if (!(await lines.fill())) throw new ConnectionError("the response is empty");
        const { replay: resolved } = parseJson(lines.line!);
        if (!resolved) throw responseError(response.status, lines.line!);
        lines.advance();
        [this.#request, this.#isResolved, this.#response] = [resolved, true, { lines, controller, hasRows: false }];
        return;
      } catch (error) {
        controller.abort();
        this.#signal.throwIfAborted();
        await sleep(this.#backoff.delayAfter(error), this.#signal);
      }
    }
  }

  #dropResponse(): void {
    this.#response?.controller.abort();
    this.#response = undefined;
  }

  async *#messages(): AsyncGenerator<Message<Row>, void> {
    try {
      while (!this.#end.signal.aborted) {
        this.#options.signal?.throwIfAborted();
        const response = this.#response, line = response?.lines.line, start = line?.match(LINE_START);
        if (this.#requesting) {
          await this.#requesting;
        } else if (!response) {
          await this.#inTurn(() => this.#open(this.#request));
        } else if (line === END) {
          return;
        } else if (!line || !start) {
          await this.#readOn(response);
        } else if (this.#options.speed !== undefined && this.#delayOf(start[2]) > 0) {
          await sleep(this.#delayOf(start[2]), AbortSignal.any([this.#signal, response.controller.signal]));
        } else {
          const message = parseMessage<Row>(JSON.parse(start[1]), line.slice(start[0].length, -1));
          response.lines.advance();
          response.hasRows = true;
          this.#backoff.reset();
          this.#last = { time: start[2], message };
          yield message;
        }
      }
    } catch (error) {
      if (!this.#end.signal.aborted) throw error;
    } finally {
      this.close();
    }
  }

  /** Returns the time until a row with the given event time is due. */
  #delayOf(timeNs: string): number {
    if (timeNs === "null") return 0;
    const time = Number(timeNs) / 1e6, now = performance.now();
    this.#origin ??= { deliveredAt: now, time };
    return this.#origin.deliveredAt + (time - this.#origin.time) / this.#options.speed! - now;
  }

  /** Waits for more lines, or handles the end of a response that lacks the end marker. */
  async #readOn(response: ReplayResponse): Promise<void> {
    try {
      if (response.lines.line !== undefined) throw responseError(200, response.lines.line);
      if (await response.lines.fill()) return;
      // The broker ends a response early if the client is slow.
      if (!response.hasRows) throw new ConnectionError("the response has no end marker");
      if (response === this.#response) this.#dropResponse();
    } catch (error) {
      if (response !== this.#response || this.#signal.aborted) return;
      this.#dropResponse();
      // A long replay outlasts the time limit of one query.
      if (error instanceof RequestError && error.code === "query_timeout" && response.hasRows) return;
      await sleep(this.#backoff.delayAfter(error), this.#signal);
    }
  }
}

/** Replays streams or patterns of the broker at `url`, such as `ws://127.0.0.1:8765`. It starts with the iteration. */
export function replay<Row = Record<string, unknown>>(
  url: string | URL,
  streams: StreamSelection | readonly StreamSelection[],
  options?: ReplayOptions,
): MergedReplay<Row> {
  return new MergedReplay(url, streams, options);
}
