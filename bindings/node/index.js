'use strict'

const { Check, Mutation } = require('./lib/batch')
const { open } = require('./lib/database')
const { FerriteError, ConflictError, CheckFailedError } = require('./lib/errors')
const { Lease } = require('./lib/lease')
const { RawClient } = require('./lib/raw')
const tuple = require('./lib/tuple')

module.exports = { open, Check, Mutation, Lease, tuple, FerriteError, ConflictError, CheckFailedError, RawClient }
