// The second click of a double click presses no button: a new page or an update may have put another one under the
// pointer. This script is no module, so that it runs before the first button is shown.
addEventListener("click", (event) => {
  if (event.detail > 1 && event.target.closest(".postroom button")) event.preventDefault();
});

// The server would take the forms of a restored page for repeats of those that were sent from it.
addEventListener("pageshow", (event) => {
  if (event.persisted && document.querySelector(".postroom form[method=post]")) location.reload();
});
