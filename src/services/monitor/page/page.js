// Polls status.json and renders it. Data enters the page only as text nodes, never as markup.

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

function el(tag, className, ...children) {
  const element = Object.assign(document.createElement(tag), { className });
  element.append(...children);
  return element;
}

const badge = ([style, text]) => el('span', `badge ${style}`, text);
const note = (...text) => el('small', '', ...text);
const row = (...cells) => el('tr', '', ...cells.map((cell) => el('td', '', ...[cell].flat())));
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

function health(findings) {
  const critical = findings.filter((finding) => finding.severity === 'critical').length;
  if (critical) return ['critical', plural(critical, 'critical problem')];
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
  const parts = fix.split('`').map((part, index) => (index % 2 ? el('code', '', part) : part));
  return el('li', '', badge([severity, severity]), el('div', '', message, note('Fix: ', ...parts)));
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

function renderService({ name, running, desired, rollout, pending }) {
  const status = [];
  if (rollout) {
    const bar = Object.assign(el('progress', ''), { max: desired || 1, value: rollout.updated });
    const progress = el('span', 'muted', `${rollout.updated} of ${desired}`);
    status.push(el('div', '', badge(ROLLOUTS[rollout.state]), bar, progress));
  }
  for (const { count, reason, error } of pending) {
    status.push(badge(['warning', `${count} pending`]), note(error || reason));
  }
  if (!status.length) {
    const settled = desired ? ['good', 'running'] : ['muted', 'idle'];
    status.push(badge(running < desired ? ['warning', 'degraded'] : settled));
  }
  return row(name, `${running} / ${desired}`, status);
}

function renderNode({ id, name, state, availability, tasks, total }) {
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
  return el('div', `node ${state}`, el('div', '', title, label), el('div', 'cells', ...cells));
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
  const urgency = (service) => (service.rollout ? 2 : service.running < service.desired);
  nodes = sorted(status.nodes, (node) => node.state === 'down');
  showHealth(health(findings));
  update('about', [about], note);
  update('totals', status.managers.length ? totals(status) : [], renderTotal);
  update('findings', findings, renderFinding);
  update('managers', sorted(status.managers), renderManager);
  update('services', sorted(status.services, urgency), renderService);
  showNodes();
}

async function refresh() {
  try {
    const response = await fetch('status.json', { signal: AbortSignal.timeout(TIMEOUT_MS) });
    show(await response.json());
    updatedAt = new Date().toLocaleTimeString();
    document.body.classList.remove('offline');
  } catch (error) {
    console.warn(error);
    showHealth(['critical', `manager not responding${updatedAt ? ` since ${updatedAt}` : ''}`]);
    document.body.classList.add('offline');
  }
  setTimeout(refresh, REFRESH_MS);
}

filter.addEventListener('input', showNodes);
refresh();
