// Appended to Zensical's search worker, which finds only the sections that have every word of a question.
// This adds each page's keywords, and asks again with fewer words if there are few results.
// Zensical does not document the worker's messages, so tests/docs/test_search.py tries them in a browser.
(() => {
  const SETUP = 0;
  const QUERY = 2;
  const RESULT = 3;
  const ENOUGH_RESULTS = 3;
  const RESULTS_PER_PAGE = 10;
  const MOST_WORDS = 12;
  const MOST_MISSING_WORDS = 2;

  const receive = self.onmessage;
  const send = self.postMessage.bind(self);
  let sections = [];

  self.onmessage = ({ data: message }) => {
    if (message.type === SETUP) {
      sections = message.data.items;
      receive({ data: { ...message, data: { ...message.data, items: sections.map(withKeywords) } } });
    } else {
      send({ type: RESULT, data: answer(message.data) });
    }
  };

  // A word in a title ranks highest. Readers see the title without the keywords.
  function withKeywords(section) {
    return { ...section, title: `${section.title} ${section.keywords ?? ""}` };
  }

  function answer(query) {
    const result = search(query);
    if (typeof query.input !== "string" || result.pagination.total >= ENOUGH_RESULTS) return result;
    const found = new Map(result.items.map((item) => [item.id, item]));
    const words = query.input.trim().split(/\s+/).slice(0, MOST_WORDS);
    for (let missing = 1; missing <= MOST_MISSING_WORDS && found.size < ENOUGH_RESULTS; missing++) {
      if (missing >= words.length) break;
      const lists = without(words, missing).map((rest) => search({ ...query, input: rest.join(" ") }).items);
      for (const item of bestFirst(lists)) {
        if (!found.has(item.id)) found.set(item.id, item);
      }
    }
    const items = [...found.values()].slice(0, RESULTS_PER_PAGE);
    return { ...result, items, pagination: { total: items.length } };
  }

  // Returns Zensical's result. Its worker sends that before `receive` returns.
  function search(query) {
    let result;
    self.postMessage = (message) => (result = message.data);
    receive({ data: { type: QUERY, data: structuredClone(query) } });
    self.postMessage = send;
    return result;
  }

  // Returns every way to leave out `count` of the words.
  function without(words, count) {
    if (count === 0) return [words];
    return words.flatMap((_, index) =>
      without(words.slice(index + 1), count - 1).map((rest) => [...words.slice(0, index), ...rest]),
    );
  }

  // Merges ranked lists. Matches in titles come first, and the lists take turns.
  function bestFirst(lists) {
    const inTitle = (item) => item.matches.some((match) => match.field === "title");
    return lists
      .flatMap((items) => items.map((item, rank) => ({ item, rank })))
      .sort((one, other) => inTitle(other.item) - inTitle(one.item) || one.rank - other.rank)
      .map(({ item }) => item);
  }
})();
