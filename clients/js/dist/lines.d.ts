/** The lines of a response body, which is read only on demand. */
export declare class LineReader {
    #private;
    constructor(body: ReadableStream<Uint8Array>);
    /** The next line, or undefined if that needs `fill`. */
    get line(): string | undefined;
    advance(): void;
    /** Reads until there is a line. Returns false at the end of the body. */
    fill(): Promise<boolean>;
}
