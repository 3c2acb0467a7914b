// Changes only what is different, so that the focus, selected text and open details stay.
export function updateChildren(old, fresh) {
  const wanted = new Set([...fresh.children].map((child) => child.id));
  const known = new Map();
  for (const child of [...old.children].filter((child) => child.id)) {
    if (wanted.has(child.id)) known.set(child.id, child);
    else child.remove();
  }
  let place = old.firstChild;
  for (const child of [...fresh.childNodes]) {
    const its = child.id ? known.get(child.id) : place && !place.id && place.nodeName === child.nodeName ? place : null;
    if (!its) {
      old.insertBefore(child, place);
      continue;
    }
    // An element that is moved loses its focus, selection and scroll position, so what is in its way goes instead.
    while (place && place !== its && !place.id) place = remove(place);
    if (its === place) place = place.nextSibling;
    else old.insertBefore(its, place);
    update(its, child);
  }
  while (place) place = remove(place);
}

// Removes a node, and returns the next one.
function remove(node) {
  const next = node.nextSibling;
  node.remove();
  return next;
}

function update(old, fresh) {
  if (old.nodeType !== Node.ELEMENT_NODE) {
    if (old.data !== fresh.data) old.data = fresh.data;
    return;
  }
  // The server no longer has the text of such an element, but somebody may be reading it.
  if (fresh.hasAttribute("data-keep") && old.querySelector("pre")) return;
  // An update knows nothing of a refused form, whose input and errors must stay.
  if (old.matches("details") && old.querySelector("[aria-invalid]")) return;
  for (const { name } of [...old.attributes]) {
    if (!fresh.hasAttribute(name) && name !== "open") old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value && name !== "open") old.setAttribute(name, value);
  }
  updateChildren(old, fresh);
}
