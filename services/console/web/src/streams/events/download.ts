/** Saves content as a file. The browser never opens it as a page, whatever it contains. */
export function downloadFile(
  name: string,
  content: string | Uint8Array,
  type = 'application/octet-stream',
): void {
  const address = URL.createObjectURL(new Blob([content as BlobPart], { type }));
  const link = document.createElement('a');
  link.href = address;
  link.download = name;
  link.click();
  // Browsers start reading the URL asynchronously.
  setTimeout(() => URL.revokeObjectURL(address), 60_000);
}
