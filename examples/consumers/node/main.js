// Writes one invoice for each OrderPlaced event in Kafka.
//
// It exits at the first error, and a restart continues with that event.
// See ../README.md.

import {
  Consumer,
  FetchIsolationLevels,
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
  if (isStopping) break;
  try {
    await apply(db, message);
    await message.commit();
  } catch (cause) {
    const place = `${message.topic}, partition ${message.partition}, offset ${message.offset}`;
    throw new Error(`event ${header(message, "id")} (${place})`, { cause });
  }
}
