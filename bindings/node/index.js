'use strict'

const { Check, Mutation } = require('./lib/batch')
const { RawClient, TxnClient, Transaction, Snapshot, Watch, LATEST } = require('./lib/clients')
const { open } = require('./lib/database')
const { FerriteError, ConflictError, CheckFailedError } = require('./lib/errors')
const { Lease } = require('./lib/lease')
const tuple = require('./lib/tuple')

module.exports = {
  open, Check, Mutation, Lease, tuple, FerriteError, ConflictError, CheckFailedError,
  RawClient, TxnClient, Transaction, Snapshot, Watch, LATEST,
}
