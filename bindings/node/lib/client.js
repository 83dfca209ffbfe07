'use strict'

const { op, Arguments } = require('./wire')
const { start, quick, now, Held } = require('./calls')
const { signalOf, text } = require('./options')

const none = new Arguments()

/** What the handles of a database and of a raw client share. */
class Client extends Held {
  /** Returns the handle of a new connection. */
  static async connect(operation, endpoints, options) {
    const list = typeof endpoints === 'string' ? endpoints : Array.from(endpoints).join(',')
    return (await start(0, operation, new Arguments().bytes(list).bytes(text(options)), options.signal)).handle
  }

  /** Returns a handle with another deadline per call. */
  async derive(milliseconds, rest) {
    return (await quick(this.handle, op.withDeadline, new Arguments().u64(milliseconds), signalOf(rest))).handle
  }

  async metrics(...rest) {
    return (await quick(this.handle, op.metrics, none, signalOf(rest))).toString()
  }

  /** Also ends the client's watches. */
  close() {
    if (this.handle !== 0) now(this.handle, op.close, none)
    super.close()
  }
}

module.exports = { Client }
