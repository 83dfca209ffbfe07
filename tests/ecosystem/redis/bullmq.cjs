// BullMQ's side of the test: `node bullmq.cjs work|produce|await PORT FILE`.

const { appendFileSync } = require("node:fs");
const { createInterface } = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, QueueEvents, Worker } = require("bullmq");

const [role, port, file] = process.argv.slice(2);
const connection = { host: "127.0.0.1", port: Number(port) };
/** @param {Error} error */
const log = (error) => console.error(error.message);

/** Runs jobs. A job whose worker has lost its lock is run again. */
function work() {
  const options = { connection, concurrency: 4, lockDuration: 5000, stalledInterval: 2000, maxStalledCount: 100 };
  const record = async (/** @type {import("bullmq").Job} */ job) => {
    await sleep(20);
    appendFileSync(file, `${job.data.number}\n`);
    return job.data.number;
  };
  new Worker("jobs", record, options).on("error", log);
}

/** Adds a job for each number on standard input, and prints whether it was acknowledged. Every third job is delayed. */
async function produce() {
  const queue = new Queue("jobs", { connection }).on("error", log);
  for await (const line of createInterface({ input: process.stdin })) {
    const number = Number(line);
    const added = queue.add("record", { number }, { delay: number % 3 === 0 ? 200 : 0, priority: number % 2 });
    console.log(await added.then(() => "ok", () => "failed"));
  }
  await queue.close();
}

/** Adds one job, and prints its result, which arrives through the stream of events. */
async function awaitResult() {
  const [queue, events] = [new Queue("jobs", { connection }), new QueueEvents("jobs", { connection })];
  await events.waitUntilReady();
  const job = await queue.add("record", { number: -1 });
  console.log(await job.waitUntilFinished(events, 120000));
  await Promise.all([queue.close(), events.close()]);
}

({ work, produce, await: awaitResult })[role]();
