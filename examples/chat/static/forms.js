// A double click sends a form once. The server recognises other repeats (accounts/once.py), but not one that follows
// the answer to a sign-in, which changes the CSRF token.
document.addEventListener("click", (event) => {
  if (event.detail > 1 && event.target.closest("form[method=post] button")) event.preventDefault();
});
