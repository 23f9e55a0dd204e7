// Reads the stream of news for ever, and says how the line is. Each news is handled before the next is read, so a slow page gets
// fewer of them.

const AGAIN_MS = 2000;

export const token = () => decodeURIComponent(location.hash.slice(1));

const headers = () => (token() ? { Authorization: `Bearer ${token()}` } : {});

export async function listen(onNews, onLine) {
  for (;;) {
    try {
      const answer = await fetch("/news", { headers: headers(), cache: "no-store" });
      if (!answer.ok) throw new Error((await answer.json()).error);
      onLine("live", "Live");
      await read(answer.body.pipeThrough(new TextDecoderStream()).getReader(), onNews);
      onLine("lost", "The page has ended; what it last showed stays");
    } catch (error) {
      onLine("lost", error instanceof TypeError ? "No answer; trying again" : error.message);
    }
    await new Promise((resolve) => setTimeout(resolve, AGAIN_MS));
  }
}

async function read(reader, onNews) {
  let rest = "";
  for (;;) {
    const { value, done } = await reader.read();
    if (done) return;
    const events = (rest + value).split("\n\n");
    rest = events.pop();
    for (const event of events) if (event.startsWith("data: ")) onNews(JSON.parse(event.slice(6)));
  }
}

// Asks a node to pause, to resume, or for an invitation. Throws an Error with a sentence for people.
export async function ask(request) {
  const answer = await fetch("/do", { method: "POST", headers: headers(), body: JSON.stringify(request) });
  const document = await answer.json();
  if (!answer.ok) throw new Error(document.error);
  return document;
}
