'use strict'
// Prints the settings, changes them, and prints the changes as the watch reports them: `watch_settings.js [ENDPOINTS]`.

/** @type {(endpoints?: string) => Promise<void>} */
async function main(endpoints = '127.0.0.1:2379') {
  const { open, Mutation } = await import('ferrite-client')
  const db = await open(endpoints, { text: true, deadline: 20_000 })
  const watch = await db.watch({ prefix: 'settings/', snapshot: true })

  const { commitTs } = await db.apply([], [Mutation.put('settings/color', 'blue'), Mutation.delete('settings/size')])

  for await (const batch of watch) {
    for (const { kind, key, value } of batch.changes) console.log(kind === 'put' ? `${key} = ${value}` : `${key} was deleted`)
    // A service would store the checkpoint, and resume with `after: checkpoint`.
    if (batch.checkpointTs >= commitTs) break
  }
  db.close()
}

main(process.argv[2])
