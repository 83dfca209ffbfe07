'use strict'
// Prints the settings, changes them, and prints the changes as the watch reports them: `watch_settings.js [ENDPOINTS]`.

/** @type {(endpoints?: string) => Promise<void>} */
async function main(endpoints = '127.0.0.1:2379') {
  const { TxnClient, Mutation } = await import('ferrite-client')
  const txns = await TxnClient.connect(endpoints, { deadline: 20_000 })
  const watch = await txns.watch({ prefix: 'settings/', snapshot: true })

  const { commitTs } = await txns.applyOrThrow([], [Mutation.put('settings/color', 'blue'), Mutation.delete('settings/size')])

  for await (const batch of watch) {
    for (const { kind, key, value } of batch.changes) console.log(kind === 'put' ? `${key} = ${value}` : `${key} was deleted`)
    // A service would store the checkpoint, and resume with `after: checkpoint`.
    if (batch.checkpoint >= commitTs) break
  }
  txns.close()
}

main(process.argv[2])
