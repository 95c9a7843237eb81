// Writes one invoice for each OrderPlaced event in Kafka.
//
// It exits at the first error, and a restart continues with that event.
// See ../README.md.

import {
  Consumer,
  FetchIsolationLevels,
  ListOffsetTimestamps,
  stringDeserializers,
} from "@platformatic/kafka";
import pg from "pg";

const NAME = "billing"; // of the inbox and the group; each service needs its own
const TOPIC = "outbox.event.order";
const TIME_LIMIT_MS = 30_000;

// Inserts no row for a duplicate. RETURNING makes the commit durable, because Kafka
// does not deliver the event again once its offset is committed.
const RECORD_ID = `
INSERT INTO public.walferry_inbox (consumer, event_id) VALUES ($1, $2)
ON CONFLICT DO NOTHING
RETURNING CASE WHEN current_setting('synchronous_commit') = 'off'
    THEN set_config('synchronous_commit', 'on', true) END`;

// A type with null is ignored. One that is not listed stops the consumer.
const handlers = new Map([
  ["OrderPlaced", bill],
  ["OrderShipped", null],
]);

async function bill(db, payload) {
  // Check each field, because a missing one would otherwise be stored as NULL.
  const { id, total } = JSON.parse(payload);
  if (typeof id !== "string") throw new Error('the payload has no string "id"');
  if (!Number.isSafeInteger(total)) {
    throw new Error('the payload has no integer "total"');
  }
  await db.query("INSERT INTO invoice (order_id, total) VALUES ($1, $2)", [id, total]);
}

// Commits an event's id together with its effect, unless it is a duplicate.
// After an error, the caller must close the connection, which rolls both back.
async function apply(db, message) {
  const id = header(message, "id");
  const type = header(message, "type");
  if (!handlers.has(type)) throw new Error(`add the type "${type}" to the handlers`);
  const handler = handlers.get(type);
  if (handler === null) return;
  if (!id) throw new Error('the record has no header "id"');

  await db.query("BEGIN");
  const recorded = await db.query(RECORD_ID, [NAME, id]);
  if (recorded.rowCount > 0) await handler(db, message.value);
  // If a handler has caught an SQL error, COMMIT rolls back without raising one.
  const { command } = await db.query("COMMIT");
  if (command !== "COMMIT") throw new Error("the transaction was rolled back");
}

function header(message, name) {
  return message.headerEntries.find(([key]) => key === name)?.[1] ?? "";
}

async function countPartitions(consumer) {
  const { topics } = await consumer.metadata({ topics: [TOPIC], forceUpdate: true });
  return topics.get(TOPIC).partitionsCount;
}

function ownPartitions(consumer) {
  return consumer.assignments?.find(({ topic }) => topic === TOPIC)?.partitions ?? [];
}

// If retention has passed the group, the client goes on at the oldest record, in silence.
async function requireNoGap(consumer) {
  const partitions = ownPartitions(consumer);
  if (partitions.length === 0) return;
  const timestamp = ListOffsetTimestamps.EARLIEST;
  const oldest = await consumer.listOffsets({ topics: [TOPIC], timestamp });
  const topics = [{ topic: TOPIC, partitions }];
  const committed = await consumer.listCommittedOffsets({ topics });
  for (const partition of partitions) {
    const offset = committed.get(TOPIC)[partition];
    if (offset >= 0n && offset < oldest.get(TOPIC)[partition]) {
      throw new Error(
        `${TOPIC}, partition ${partition}: Kafka has deleted records at this group's` +
          " offset, so events may be missing",
      );
    }
  }
}

// Commits past transaction markers, which would look like missed events once Kafka has
// deleted them. Call it only while every fetched event has been applied.
async function commitPositions(consumer, messages) {
  const offsets = ownPartitions(consumer).flatMap((partition) => {
    const key = `${TOPIC}:${partition}`;
    const offset = messages.offsetsToFetch.get(key);
    const hasMoved = offset > messages.offsetsCommitted.get(key);
    return hasMoved ? [{ topic: TOPIC, partition, offset, leaderEpoch: -1 }] : [];
  });
  if (offsets.length > 0) await consumer.commit({ offsets });
}

const { KAFKA, DATABASE_URL } = process.env;
if (!KAFKA || !DATABASE_URL) {
  console.error("set KAFKA to host:port, and DATABASE_URL to a postgresql:// URL");
  process.exit(1);
}

await using cleanup = new AsyncDisposableStack();

const db = new pg.Client({
  connectionString: DATABASE_URL,
  connectionTimeoutMillis: TIME_LIMIT_MS,
  query_timeout: TIME_LIMIT_MS,
});
await db.connect();
cleanup.defer(() => db.end());

const consumer = new Consumer({
  bootstrapBrokers: KAFKA.split(","),
  clientId: NAME,
  groupId: NAME,
  deserializers: stringDeserializers,
  sessionTimeout: 10_000, // how long a killed instance keeps its partitions
});
cleanup.defer(() => consumer.close(true));

let partitions = await countPartitions(consumer);
const messages = await consumer.consume({
  topics: [TOPIC],
  isolationLevel: FetchIsolationLevels.READ_COMMITTED,
  mode: "committed", // by default, each start would skip to the topic's end
  fallbackMode: "earliest",
  autocommit: false,
});

let unfinished = 0; // events and chores
let chores; // the next event waits for them, and a failure ends the process
function startChore(chore) {
  unfinished++;
  chores = Promise.all([chores, chore]).then(() => unfinished--);
}
cleanup.defer(() => chores);

// The stream emits this after each assignment and each jump, before it fetches again.
messages.on("offsets", () => startChore(requireNoGap(consumer)));

const idle = setInterval(() => {
  if (unfinished > 0 || messages.readableLength > 0 || !messages.isActive()) return;
  startChore(commitPositions(consumer, messages));
}, 500);
cleanup.defer(() => clearInterval(idle));

// The client finds added partitions only when it joins its group.
const watch = setInterval(async () => {
  const count = await countPartitions(consumer);
  if (count === partitions) return;
  partitions = count;
  await consumer.joinGroup();
}, 10_000);
cleanup.defer(() => clearInterval(watch));

let isStopping = false;
for (const signal of ["SIGINT", "SIGTERM"]) {
  process.once(signal, () => {
    isStopping = true;
    messages.close();
  });
}

for await (const message of messages) {
  unfinished++;
  await chores;
  if (isStopping) break;
  try {
    await apply(db, message);
    await message.commit();
  } catch (cause) {
    const place = `${message.topic}, partition ${message.partition}, offset ${message.offset}`;
    throw new Error(`event ${header(message, "id")} (${place})`, { cause });
  }
  unfinished--;
}
