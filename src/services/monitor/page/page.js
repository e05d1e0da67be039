// Polls status.json and the selected service, and renders them. Data enters the page only as text
// nodes, never as markup. The URL's fragment selects a stack (#stack=NAME) and a service (&id=ID).

const REFRESH_MS = 2000;
const TIMEOUT_MS = 10000;
const CELLS_PER_NODE_MAX = 36;
const ROLLOUTS = {
  updating: ['busy', 'updating'],
  paused: ['warning', 'update paused'],
  rollback_started: ['warning', 'rolling back'],
  rollback_paused: ['critical', 'rollback paused'],
};

const filter = document.getElementById('filter');
const collator = new Intl.Collator(undefined, { numeric: true });
const renderedFrom = new WeakMap();
let nodes = [];
let updatedAt;
let timer;
let latestRefresh;

function el(tag, className, ...children) {
  const element = Object.assign(document.createElement(tag), { className });
  element.append(...children);
  return element;
}

const badge = ([style, text]) => el('span', `badge ${style}`, text);
const note = (...text) => el('small', '', ...text);
const row = (...cells) => el('tr', '', ...cells.map((cell) => el('td', '', ...[cell].flat())));
const link = (text, selection) =>
  Object.assign(el('a', '', text), { href: `#${new URLSearchParams(selection)}` });
const selected = (key) => new URLSearchParams(location.hash.slice(1)).get(key);
const sum = (items, value) => items.reduce((total, item) => total + value(item), 0);
const plural = (count, noun) => `${count} ${noun}${count === 1 ? '' : 's'}`;
const sorted = (items, urgency = () => 0) =>
  [...items].sort((a, b) => urgency(b) - urgency(a) || collator.compare(a.name, b.name));

// Shows one child per item. Unchanged children stay, with their text selection and tooltips.
function update(id, items, render) {
  const parent = document.getElementById(id);
  const keys = items.map((item) => JSON.stringify(item));
  const current = new Set(keys);
  const kept = new Map();
  for (const child of [...parent.children]) {
    const key = renderedFrom.get(child);
    if (current.has(key)) kept.set(key, child);
    else child.remove();
  }
  let next = parent.firstChild;
  keys.forEach((key, index) => {
    const child = kept.get(key) ?? render(items[index]);
    renderedFrom.set(child, key);
    kept.set(key, child);
    if (child === next) next = next.nextSibling;
    else parent.insertBefore(child, next);
  });
}

function health({ findings, services }) {
  const critical = findings.filter((finding) => finding.severity === 'critical').length;
  if (critical) return ['critical', plural(critical, 'critical problem')];
  const down = sum(services, (service) => service.down);
  if (down) return ['critical', `${plural(down, 'service')} down`];
  return findings.length ? ['warning', plural(findings.length, 'warning')] : ['good', 'healthy'];
}

function totals({ quorum, services }) {
  return [
    [`Managers reachable (${quorum.needed} needed)`, quorum.reachable, quorum.voters],
    ['Nodes ready', sum(nodes, (node) => node.state === 'ready'), nodes.length],
    ['Services at full scale', sum(services, (s) => s.running >= s.desired), services.length],
    ['Tasks running', sum(services, (s) => s.running), sum(services, (s) => s.desired)],
  ];
}

function renderTotal([label, count, total]) {
  const number = el('b', count < total ? 'warning' : '', count.toLocaleString());
  return el('div', '', note(label), number, el('span', 'muted', ` / ${total.toLocaleString()}`));
}

function renderFinding({ severity, message, fix }) {
  const parts = (line) => line.split('`').map((part, n) => (n % 2 ? el('code', '', part) : part));
  const options = fix.split('\n').map((line, n) => note(n ? 'or: ' : 'Fix: ', ...parts(line)));
  return el('li', '', badge([severity, severity]), el('div', '', message, ...options));
}

function renderBackup({ age, interval, failed }) {
  const schedule = interval ? `every ${interval}` : 'not scheduled';
  const detail = failed ? el('span', 'critical', 'last attempt failed') : schedule;
  return [age ? `${age} ago` : 'none', note(detail)];
}

function renderManager({ name, address, role, lag, diskFree, backup }) {
  const disk = diskFree === null ? '–' : `${(diskFree / 2 ** 30).toFixed(1)} GiB`;
  const lastBackup = backup ? renderBackup(backup) : '–';
  return row([name, note(address)], badge([role, role]), lag ?? '–', disk, lastBackup);
}

const isDegraded = ({ running, desired, data }) => running < desired || data.length > 0;

function urgency(service) {
  if (service.down) return 3;
  return service.rollout ? 2 : Number(isDegraded(service) || Boolean(service.job?.failed));
}

// Returns a row for each stack, followed by its services if it is selected, has a problem or is
// the only one. Services without a stack come last.
function serviceRows(services) {
  const byStack = Map.groupBy(sorted(services, urgency), (service) => service.stack ?? '');
  const stacks = [...byStack].map(([name, members]) => ({ name, members }));
  const rank = ({ name, members }) => (name ? urgency(members[0]) : -1);
  return sorted(stacks, rank).flatMap(({ name, members }) => {
    if (!name && stacks.length === 1) return members;
    const short = sum(members, isDegraded);
    const total = (key) => sum(members, (service) => service[key]);
    const [running, desired, down, stopped] = ['running', 'desired', 'down', 'stopped'].map(total);
    const open = !name || stacks.length === 1 || name === selected('stack');
    const heading = { name, size: members.length, short, down, stopped, running, desired };
    return [heading, ...members.filter((service) => open || urgency(service))];
  });
}

function renderStack({ name, size, short, down, stopped, running, desired }) {
  const title = name ? link(name, { stack: name }) : 'No stack';
  let status = short ? ['warning', `${short} of ${size} degraded`] : ['good', 'running'];
  if (stopped === size) status = ['muted', 'stopped'];
  if (down) status = ['critical', `${down} of ${size} down`];
  return Object.assign(row(title, `${running} / ${desired}`, badge(status)), { className: 'stack' });
}

function renderRuns({ last, next }) {
  const runs = [last ? `last run ${formatTime(last)}` : 'has not run yet'];
  if (next) runs.push(`next run ${formatTime(next)}`);
  return note(runs.join(' · '));
}

function renderService(service) {
  const { id, stack, name, running, desired, down, stopped, job, rollout, waits, data } = service;
  const status = down ? [badge(['critical', 'down'])] : [];
  if (job?.failed) status.push(badge(['warning', 'last run failed']));
  if (service.unconfirmed) status.push(badge(['warning', `${service.unconfirmed} not reported`]));
  for (const { label, text } of data) status.push(badge(['critical', label]), note(text));
  if (rollout) {
    const bar = Object.assign(el('progress', ''), { max: desired || 1, value: rollout.updated });
    const progress = el('span', 'muted', `${rollout.updated} of ${desired}`);
    status.push(el('div', '', badge(ROLLOUTS[rollout.state]), bar, progress));
  }
  if (service.earlier) status.push(badge(['warning', 'earlier revision']), note(service.earlier));
  for (const { count, text, style } of waits) {
    status.push(badge([style, `${count} waiting`]), note(text));
  }
  if (!status.length) {
    const settled = desired ? ['good', 'running'] : ['muted', stopped ? 'stopped' : 'idle'];
    status.push(badge(running < desired ? ['warning', 'degraded'] : settled));
  }
  if (job) status.push(renderRuns(job));
  return row(link(name, { stack: stack ?? '', id }), `${running} / ${desired}`, status);
}

function formatTime(seconds) {
  const time = new Date(seconds * 1000);
  const isToday = time.toDateString() === new Date().toDateString();
  return isToday ? time.toLocaleTimeString() : time.toLocaleString();
}

function renderTask({ name, node, state, desired, time, error, wait }) {
  const failed = state === 'failed' || state === 'rejected';
  const isCurrent = desired !== 'shutdown' && desired !== 'remove';
  const settled = isCurrent && state === 'running' ? 'good' : 'muted';
  const [style, text] = failed ? ['critical', error] : [wait?.style ?? settled, wait?.text ?? error];
  return row(name, node, badge([style, state]), formatTime(time), text);
}

function showDetail(detail) {
  const section = document.getElementById('detail');
  const opens = detail && section.hidden;
  section.hidden = !detail;
  if (!detail) return;
  const { name, image, ports, tasks, total, changes } = detail;
  const names = new Map(nodes.map((node) => [node.id, node.name]));
  const awaited = new Set(nodes.filter((node) => node.awaited).map((node) => node.id));
  const named = tasks.map((task) => ({
    ...task,
    node: names.get(task.node) ?? task.node,
    state: task.state === 'running' && awaited.has(task.node) ? 'not reported' : task.state,
  }));
  const summary = [['Image', image], ['Ports', ports.join(', ') || 'none']];
  if (total > tasks.length) summary.push(['Tasks shown', `${tasks.length} of ${total}`]);
  update('title', [name], (text) => el('span', '', text));
  update('summary', summary, ([label, value]) => el('div', '', note(label), value));
  update('tasks', named, renderTask);
  update('changes', changes, ({ time, actor, verb, text }) =>
    row(formatTime(time), actor, [verb, note(text)]));
  if (opens) section.scrollIntoView({ block: 'nearest' });
}

function renderNode({ id, name, state, availability, tasks, total, homes, homesTotal }) {
  const cells = [];
  for (const [phase, service, count] of tasks) {
    for (let n = 0; n < count && cells.length < CELLS_PER_NODE_MAX; n++) {
      cells.push(Object.assign(el('i', phase), { title: `${service}: ${count} ${phase}` }));
    }
  }
  if (total > cells.length) cells.push(note(`+${total - cells.length}`));
  let label = note(plural(total, 'task'));
  if (availability !== 'active') label = el('span', 'busy', availability);
  if (state !== 'ready') label = el('span', state === 'down' ? 'critical' : 'warning', state);
  const title = Object.assign(el('b', '', name), { title: `${name} (${id})` });
  const rows = [el('div', '', title, label), el('div', 'cells', ...cells)];
  const owners = homes.map(({ service, waits }) => (waits ? service : `${service} (can move)`));
  if (homesTotal > owners.length) owners.push(`+${homesTotal - owners.length}`);
  if (owners.length) rows.push(el('div', 'cells muted', `Data of ${owners.join(', ')}`));
  return el('div', `node ${state}`, ...rows);
}

function showNodes() {
  const text = filter.value.trim().toLowerCase();
  const words = (node) => [node.name, node.state, node.availability, node.tasks].join();
  update('nodes', nodes.filter((node) => words(node).toLowerCase().includes(text)), renderNode);
}

function showHealth(state) {
  update('health', [state], badge);
  document.title = `Swarm: ${state[1]}`;
}

function show(status) {
  const { cluster, term, servedBy, version, findings } = status;
  const about = `cluster ${cluster} · term ${term} · seen from ${servedBy} · swarmd ${version}`;
  // The tasks of a down node keep their last reported state, which says nothing about the present.
  // So do those of a node that has not connected since a restore.
  const current = (node) =>
    (node.state === 'down' || node.awaited ? { ...node, tasks: [], total: 0 } : node);
  nodes = sorted(status.nodes.map(current), (node) => node.state === 'down');
  document.body.classList.toggle('stale', status.stale);
  document.getElementById('stale').hidden = !status.stale;
  showHealth(health(status));
  update('about', [about], note);
  update('totals', status.managers.length ? totals(status) : [], renderTotal);
  update('findings', findings, renderFinding);
  update('managers', sorted(status.managers), renderManager);
  update('services', serviceRows(status.services), (item) =>
    (item.id ? renderService : renderStack)(item));
  showNodes();
}

const load = (path) => fetch(path, { signal: AbortSignal.timeout(TIMEOUT_MS) });

// Also runs when the selection changes, which supersedes a refresh that is in progress.
async function refresh() {
  clearTimeout(timer);
  const thisRefresh = (latestRefresh = Symbol());
  try {
    const status = await (await load('status.json')).json();
    const service = status.services.find(({ id }) => id === selected('id'));
    const detail = service && (await (await load(`services/${service.id}`)).json());
    if (thisRefresh !== latestRefresh) return;
    show(status);
    showDetail(detail);
    updatedAt = new Date().toLocaleTimeString();
    document.body.classList.remove('offline');
  } catch (error) {
    if (thisRefresh !== latestRefresh) return;
    console.warn(error);
    showHealth(['critical', `manager not responding${updatedAt ? ` since ${updatedAt}` : ''}`]);
    document.body.classList.add('offline');
  }
  timer = setTimeout(refresh, REFRESH_MS);
}

filter.addEventListener('input', showNodes);
addEventListener('hashchange', refresh);
refresh();
