'use strict'

const { Check, Mutation } = require('./lib/batch')
const { RawClient, TxnClient, Transaction, Snapshot, Watch, LATEST } = require('./lib/clients')
const { FerriteError, CheckFailedError } = require('./lib/errors')
const { Lease } = require('./lib/lease')
const tuple = require('./lib/tuple')

module.exports = {
  RawClient, TxnClient, Transaction, Snapshot, Watch, Lease, Check, Mutation, FerriteError, CheckFailedError, LATEST, tuple,
}
