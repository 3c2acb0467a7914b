// Shows the values of a chart under the pointer, and for the arrow keys. Without it, they are the titles of its bars.
// A click or Enter opens the jobs of a bar. Without it, the table of values has the same links.

const dashboard = document.querySelector(".dashboard");
const tip = dashboard.appendChild(document.createElement("div"));
tip.className = "tip";
tip.setAttribute("role", "status");
dashboard.classList.add("scripted");

let shown = null;

const pointsOf = (chart) => chart.querySelector(".points").children;
const chartAt = (event) => event.target.closest?.("[data-chart]");

// Returns the address of the marked bar's jobs, or an empty string if it has none.
function getAddress() {
  const link = shown && dashboard.querySelector(`[data-bar="${shown.place}"]`);
  if (!link) return "";
  const address = new URL(link.href);
  if (shown.chart.dataset.chart) address.searchParams.set("outcome", shown.chart.dataset.chart);
  return address.href;
}

function openJobs() {
  const address = getAddress();
  if (address) location.assign(address);
}

// Marks the same time in all charts, and says what one of them has there.
function show(chart, place) {
  for (const point of dashboard.querySelectorAll(".points .here")) point.classList.remove("here");
  if (!chart?.isConnected || !chart.matches("[data-chart]")) {
    shown = null;
    if (tip.textContent) tip.textContent = "";
    return;
  }
  place = Math.max(0, Math.min(pointsOf(chart).length - 1, place));
  shown = { chart, place };
  for (const each of dashboard.querySelectorAll("[data-chart]")) pointsOf(each)[place].classList.add("here");
  const point = pointsOf(chart)[place];
  if (tip.textContent !== point.textContent) tip.textContent = point.textContent;
  tip.classList.toggle("linked", getAddress() !== "");
  const [frame, box] = [dashboard.getBoundingClientRect(), point.getBoundingClientRect()];
  const left = box.left - frame.left + (box.width - tip.offsetWidth) / 2;
  tip.style.left = `${Math.max(0, Math.min(frame.width - tip.offsetWidth, left))}px`;
  tip.style.top = `${box.top - frame.top - tip.offsetHeight - 4}px`;
}

// Restores the mark after the page was updated.
export function showAgain() {
  if (shown) show(shown.chart, shown.place);
}

function follow(event) {
  if (event.target === tip) return;
  const chart = chartAt(event);
  if (chart) {
    const box = chart.querySelector(".rules").getBoundingClientRect();
    show(chart, Math.floor(((event.clientX - box.left) / box.width) * pointsOf(chart).length));
  } else if (shown) show(null);
}

document.addEventListener("pointermove", follow);
// A bar is narrower than a finger, so a tap on it only shows its values, and a tap on those opens its jobs.
document.addEventListener("pointerdown", (event) => {
  tip.classList.toggle("touched", event.pointerType === "touch");
  follow(event);
});
document.addEventListener("click", (event) => {
  if (tip.classList.contains("touched") ? event.target === tip : chartAt(event)) openJobs();
});
tip.addEventListener("mousedown", (event) => event.preventDefault()); // The chart keeps the focus, and so its mark.
document.addEventListener("focusin", (event) => {
  // The latest interval is not complete yet.
  if (chartAt(event) && shown?.chart !== event.target) show(event.target, pointsOf(event.target).length - 2);
});
document.addEventListener("focusout", (event) => shown?.chart === event.target && show(null));
document.addEventListener("keydown", (event) => {
  if (event.key === "Escape") return show(null);
  if (event.key === "Enter" && chartAt(event)) return openJobs();
  const step = { ArrowLeft: -1, ArrowRight: 1, Home: -1000, End: 1000 }[event.key];
  if (!step || !chartAt(event) || event.altKey || event.metaKey) return;
  event.preventDefault();
  show(event.target, (shown?.place ?? pointsOf(event.target).length) + step);
});
