/* Call OpenSSL once per TLS record without returning to Python in between.
 *
 * This file contains no TLS logic and links to nothing. The caller passes in the functions of the
 * libraries that Python has already loaded.
 */

#include <stddef.h>

enum { ERROR_WANT_READ = 2, ERROR_WANT_WRITE = 3 };
enum { CTRL_MODE = 33, CTRL_CLEAR_MODE = 78, MODE_RELEASE_BUFFERS = 0x10 };

typedef struct {
    int (*read_ex)(void *ssl, void *buffer, size_t length, size_t *count);
    int (*get_error)(const void *ssl, int result);
    long (*ctrl)(void *ssl, int command, long number, void *pointer);
    void (*clear_error)(void);
} OpenSsl;

/* A CRYPTO_EX_new callback. Stores each new SSL object under `key` in the creating thread. */
void gs_remember_connection(void *ssl, void *data, void *all_data, int index, long key,
                            int (*pthread_setspecific)(unsigned, const void *)) {
    (void)data, (void)all_data, (void)index;
    pthread_setspecific((unsigned)key, ssl);
}

/* Read from a non-blocking connection until `buffer` is full or the next record has not arrived.
 *
 * Returns the number of bytes read, or its complement (a negative number) if the connection then
 * ended or failed.
 */
ptrdiff_t gs_read_records(const OpenSsl *api, void *ssl, char *buffer, size_t length) {
    /* In Python's mode, OpenSSL frees and reallocates its buffer for every record. */
    long released = api->ctrl(ssl, CTRL_MODE, 0, nullptr) & MODE_RELEASE_BUFFERS;
    size_t at = 0, count;
    int error = ERROR_WANT_READ;

    api->ctrl(ssl, CTRL_CLEAR_MODE, released, nullptr);
    api->clear_error(); /* SSL_get_error requires an empty queue */
    while (at < length && api->read_ex(ssl, buffer + at, length - at, &count)) at += count;
    if (at < length) {
        error = api->get_error(ssl, 0);
        api->clear_error();
    }
    api->ctrl(ssl, CTRL_MODE, released, nullptr);
    return error == ERROR_WANT_READ || error == ERROR_WANT_WRITE ? (ptrdiff_t)at : ~(ptrdiff_t)at;
}
