// Uses the pages of a real cluster as people do, with the keyboard alone: on node 2, which does not
// lead. The page stays open while the cluster changes.

import { call, check, close, enter, headline, open, press, step, type } from './browser.js'

const cluster = await call('cluster')
const page = await open()
const link = name => page.getByRole('link', { name })
const button = name => page.getByRole('button', { name })
const healthy = 'All five crypto units hold the same master key'

/** Runs a command that the page shows. */
const run = async (shown, ...flags) => call('run', ...(await shown.textContent()).split(/\s+/).slice(1), ...flags)

/** Opens the dialog of a button, runs the last command in it, and closes the dialog. */
async function runFrom(name, ...flags) {
  await press(page, button(name))
  await run(page.locator('dialog:modal .command code').last(), ...flags)
  await page.keyboard.press('Escape')
}

/** Returns the master keys in the "New" or "Current" registers of all units, each once. */
const masterKeys = async register => [...new Set(await page.locator('.register', { hasText: register }).locator('code').allTextContents())].join()

await step(page, 'make the first master key, and sign in for the first time', async () => {
  await page.goto(cluster.address)
  await headline(page, 'Create your first key with three commands')
  const commands = page.locator('.commands code')
  const newKey = await commands.nth(1).textContent()
  await run(commands.nth(0), '--yes')
  await headline(page, 'Sign in to Tumbler')
  await enter(page, 'wrong')
  await page.getByRole('alert').filter({ hasText: 'This is not the secret of an API key' }).waitFor()
  await call('run', ...newKey.split(/\s+/).slice(1))
  await enter(page, await call('read', 'orders.key'))
  await headline(page, healthy)
})

let key
await step(page, 'create a key', async () => {
  await press(page, link('Keys'))
  await press(page, button('Create key…'))
  await type(page, 'Name', 'orders-eu')
  await page.keyboard.press('Enter')
  await headline(page, 'orders-eu is active')
  key = new URL(page.url()).pathname.split('/').at(-1)
})

await step(page, 'find keys while typing', async () => {
  await call('createKeys')
  await press(page, link('Keys').first())
  await headline(page, '2,101 keys')
  await type(page, 'Search keys', 'key-209')
  await page.getByText('Eleven keys on this page').waitFor()
  await page.context().setOffline(true)
  await page.keyboard.type('8')
  await page.getByText('The search failed').waitFor()
  await page.context().setOffline(false)
  await type(page, 'Search keys', 'key-2099')
  await page.getByText('One key on this page').waitFor()
  await press(page, link('Overview'))
  await headline(page, healthy)
})

await step(page, 'watch a rotation from start to end, while a node is killed', async () => {
  const before = await masterKeys('Current')
  await page.evaluate(() => { window.wasNotLoadedAgain = true })
  await call('blockUnit3')
  await runFrom('Rotate master key…', '--detach')
  await headline(page, /^The master key is being rotated: [1-9]\d?% of the keys are done/)
  const next = await masterKeys('New')
  await press(page, link('Rotations'), 'Shift') // the focus must stay there
  await call('killNode3')
  await page.locator('#unit-3.down', { hasText: 'down' }).waitFor()
  await headline(page, 'The end of the rotation is waiting for crypto unit 3, which is down')
  await call('startNode3')
  await headline(page, healthy)
  const after = await masterKeys('Current')
  if (after !== next || after === before) throw new Error(`the master key was ${before}, then ${next}, and is ${after}`)
  await page.getByText('2,103 keys in ').waitFor()
  if (!await page.evaluate(() => window.wasNotLoadedAgain && document.activeElement.textContent === 'Rotations')) {
    throw new Error('the page was loaded again, or the focus has moved')
  }
})

await step(page, 'cancel a rotation', async () => {
  await runFrom('Rotate master key…', '--hold', '--detach')
  await headline(page, 'The rotation is waiting for an administrator to activate the new master key')
  await press(page, link('Rotations'))
  await headline(page, 'One rotation')
  await runFrom('Cancel rotation…', '--yes')
  await page.getByText('The previous master key stayed in use.').waitFor()
  await press(page, link('Overview'))
  await headline(page, healthy)
  await page.locator('#notifications', { hasText: 'cancelled' }).waitFor()
})

await step(page, 'all nodes restart', async () => {
  const lost = page.getByRole('alert').filter({ hasText: 'This page is not updating' })
  const seen = lost.waitFor()
  await call('damageKey', key)
  await seen
  await lost.waitFor({ state: 'hidden' })
  await headline(page, healthy)
})

await step(page, 'a damaged key blocks a rotation', async () => {
  await runFrom('Rotate master key…', '--detach')
  await headline(page, 'The rotation is blocked: one key cannot be decrypted')
  await page.locator('#suspects').getByRole('link', { name: 'orders-eu' }).waitFor()
  await run(page.locator('.commands code').first(), '--yes')
  await headline(page, healthy)
})

const app = await open()
// The first page gets no live update before people have typed something, which the update must not
// change.
await app.addInitScript(() => {
  const { fetch } = window
  const typed = new Promise(resolve => { window.startUpdates = resolve })
  window.fetch = async (...request) => {
    if (document.querySelector('h1').textContent.includes('load part 1 ')) await typed
    return fetch(...request)
  }
  document.addEventListener('htmx:sse:after:message', () => { window.wasUpdated = true })
})

/** Presses Enter on a button or field of a form, and waits for the next page. */
async function send(button) {
  const next = app.waitForEvent('load')
  await press(app, button)
  await next
}

/** Loads, commits and rotates by the three buttons. `secrets` has what people type, by a part of the field's label. */
async function rotate(custodians, secrets) {
  await press(app, app.getByText('Change who signs, and with what'))
  await press(app, app.getByLabel('Parts of the master key'), '2')
  if (custodians[0] === 'Alice') await app.getByRole('button', { name: 'Load' }).waitFor({ state: 'hidden' }) // it would sign for three parts
  await send(app.getByRole('button', { name: 'Use these' }))
  for (const [number, title, name] of [
    [1, `${custodians[0]}, load part 1 of 2`, 'Load'],
    [2, `${custodians[1]}, load part 2 of 2`, 'Load'],
    [3, 'Compare the new master key, then commit it', 'Commit'],
    [4, 'Rotate to the new master key', 'Rotate'],
  ]) {
    await headline(app, title)
    if (custodians[0] === 'Alice') await check(app, `application, ${number}, ${name}`) // the pages with cards are the same
    const form = app.locator('form', { has: app.getByRole('button', { name, exact: true }) })
    for (const field of await form.locator('input[type=password]').all()) {
      const label = await field.evaluate(element => element.labels[0].textContent)
      await press(app, field, 'Control+a')
      await app.keyboard.type(Object.entries(secrets).find(([part]) => label.includes(part))[1])
    }
    await app.evaluate(() => window.startUpdates())
    await app.waitForFunction(() => window.wasUpdated)
    await send(custodians[0] === 'Alice' ? form.getByRole('button', { name, exact: true }) : form.locator('input[type=password]').last())
  }
  await headline(app, 'All five crypto units have the new master key')
  await check(app, 'application, done')
}

await step(app, 'two custodians rotate the master key with files', async () => {
  for (const name of ['Alice', 'Bob']) await call('run', 'tke', 'mk-add', '--random', '--description', `${name}'s part`)
  await app.goto(await call('startApp'))
  await rotate(['Alice', 'Bob'], { 'signature password': cluster.sigKeyPassword, 'Password of key part': cluster.keyPartPassword })
})

if (cluster.hasCards) await step(app, 'two custodians rotate the master key with smart cards, on another workstation', async () => {
  await app.goto(await call('startAppWithCards'))
  await headline(app, 'Compare the fingerprints of the crypto units')
  await check(app, 'application, fingerprints')
  await send(app.getByRole('button', { name: 'All fingerprints match' }))
  await rotate(['Dora', 'Erin'], { 'PIN of card': cluster.pin })
})

await step(app, 'the page asks for no password after the application has ended', async () => {
  await call('endApps')
  await headline(app, 'This page has lost the application')
  await app.locator('form').first().waitFor({ state: 'detached' })
})

await close()
