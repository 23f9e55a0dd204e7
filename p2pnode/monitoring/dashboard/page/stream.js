// Reads the server's event stream and reconnects when it ends. Each message is handled before the next is read, so a slow page
// receives fewer frames.

const AGAIN_MS = 2000;

export const token = () => decodeURIComponent(location.hash.slice(1));

const headers = () => (token() ? { Authorization: `Bearer ${token()}` } : {});

export async function listen(onMessage, onConnection) {
  for (;;) {
    try {
      const answer = await fetch("/stream", { headers: headers(), cache: "no-store" });
      if (!answer.ok) throw new Error((await answer.json()).error);
      onConnection("live", "Live");
      await read(answer.body.pipeThrough(new TextDecoderStream()).getReader(), onMessage);
      onConnection("lost", "The page has ended; what it last showed stays");
    } catch (error) {
      onConnection("lost", error instanceof TypeError ? "No answer; trying again" : error.message);
    }
    await new Promise((resolve) => setTimeout(resolve, AGAIN_MS));
  }
}

async function read(reader, onMessage) {
  let rest = "";
  for (;;) {
    const { value, done } = await reader.read();
    if (done) return;
    const events = (rest + value).split("\n\n");
    rest = events.pop();
    for (const event of events) if (event.startsWith("data: ")) onMessage(JSON.parse(event.slice(6)));
  }
}

// Asks a node to pause, to resume, or for an invitation. Throws an Error with the server's message.
export async function ask(request) {
  const answer = await fetch("/do", { method: "POST", headers: headers(), body: JSON.stringify(request) });
  const document = await answer.json();
  if (!answer.ok) throw new Error(document.error);
  return document;
}
